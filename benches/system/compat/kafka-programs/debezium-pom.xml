<!-- Lists the jars that `debezium.py` downloads. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>sequor</groupId><artifactId>kafka-debezium</artifactId><version>0</version>
  <dependencies>
    <dependency>
      <groupId>io.debezium</groupId><artifactId>debezium-connector-postgres</artifactId><version>3.7.1.Final</version>
    </dependency>
    <dependency>
      <groupId>org.apache.kafka</groupId><artifactId>connect-runtime</artifactId><version>4.3.2</version>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version>
    </dependency>
  </dependencies>
</project>
