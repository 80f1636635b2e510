<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>meshctl ingress</short>
  <description>HTTP, HTTPS and the health check. Allow it from load balancers.</description>
  <port port="9443" protocol="tcp"/>
  <port port="9998-9999" protocol="tcp"/>
</service>
