<?xml version="1.0" encoding="UTF-8"?>
<!-- Builds without a network, from Debian's packages: mvn -s debian-settings.xml -Ddebian verify -->
<settings xmlns="http://maven.apache.org/SETTINGS/1.0.0">
  <!-- Debian patches its artifacts, so they must not mix with those of Maven Central. -->
  <localRepository>${user.home}/.m2/debian</localRepository>
  <mirrors>
    <mirror>
      <id>debian</id>
      <url>file:///usr/share/maven-repo</url>
      <mirrorOf>*</mirrorOf>
    </mirror>
  </mirrors>
</settings>
