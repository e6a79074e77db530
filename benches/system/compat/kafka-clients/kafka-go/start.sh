#!/bin/sh
exec ./program "$@"
