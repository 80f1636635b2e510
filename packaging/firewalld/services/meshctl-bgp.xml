<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>meshctl BGP</short>
  <description>BGP and BFD with routers, and questions between the nodes of a routed address pool.</description>
  <port port="179" protocol="tcp"/>
  <port port="3784" protocol="udp"/>
  <port port="6083" protocol="udp"/>
</service>
