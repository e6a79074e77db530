<!-- Lists the jars that `mirror.py` downloads. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>sequor</groupId><artifactId>kafka-mirror</artifactId><version>0</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId><artifactId>connect-mirror</artifactId><version>4.3.2</version>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version>
    </dependency>
  </dependencies>
</project>
