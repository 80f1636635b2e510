<?xml version="1.0" encoding="utf-8"?>
<policy target="ACCEPT">
  <short>From meshctl allocations</short>
  <description>Allocations may connect to other machines.</description>
  <ingress-zone name="meshctl"/>
  <egress-zone name="ANY"/>
</policy>
