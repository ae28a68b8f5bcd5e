<?xml version="1.0" encoding="UTF-8"?>
<!-- To the output, which is the log of the process. -->
<Configuration status="ERROR">
  <Appenders>
    <Console name="Output">
      <PatternLayout pattern="%d{HH:mm:ss.SSS} [%t] %-5p %c{1} - %m%n"/>
    </Console>
  </Appenders>
  <Loggers>
    <Logger name="org.apache.pulsar.testclient" level="info"/>
    <Root level="warn"><AppenderRef ref="Output"/></Root>
  </Loggers>
</Configuration>
