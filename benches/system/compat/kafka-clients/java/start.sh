#!/bin/sh
# Runs Driver.java.
exec java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC \
    -Dorg.slf4j.simpleLogger.showDateTime=true -cp '.:jars/*' Driver "$@"
