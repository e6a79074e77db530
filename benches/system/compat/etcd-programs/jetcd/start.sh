#!/bin/sh
# Runs Driver.java.
exec java -XX:TieredStopAtLevel=1 -cp '.:jars/*' Driver
