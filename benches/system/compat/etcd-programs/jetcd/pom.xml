<!-- Lists the jars that `install.sh` downloads. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>sequor</groupId>
  <artifactId>jetcd-driver</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>io.etcd</groupId>
      <artifactId>jetcd-core</artifactId>
      <version>0.8.7</version>
    </dependency>
  </dependencies>
</project>
