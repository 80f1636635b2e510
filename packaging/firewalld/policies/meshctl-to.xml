<?xml version="1.0" encoding="utf-8"?>
<policy target="ACCEPT">
  <short>To meshctl allocations</short>
  <description>meshctl's own rules decide what reaches allocations.</description>
  <ingress-zone name="ANY"/>
  <egress-zone name="meshctl"/>
</policy>
