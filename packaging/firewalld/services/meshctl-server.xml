<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>meshctl server</short>
  <description>Raft and the sessions of nodes. Allow it from all servers and nodes.</description>
  <port port="4647" protocol="tcp"/>
</service>
