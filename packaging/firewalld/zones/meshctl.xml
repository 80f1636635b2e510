<?xml version="1.0" encoding="utf-8"?>
<zone>
  <short>meshctl allocations</short>
  <description>For the interfaces mc+. Allocations may use the node's DNS resolver, and none of its other ports.</description>
  <service name="dns"/>
  <forward/>
</zone>
