<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>meshctl gateway</short>
  <description>Mutual TLS between regions and networks. Allow it from their gateways.</description>
  <port port="8443" protocol="tcp"/>
</service>
