<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>meshctl node</short>
  <description>The overlay, without and with WireGuard, the mesh's tunnels inside it, and moves of volumes.</description>
  <port port="6081-6082" protocol="udp"/>
  <port port="6082" protocol="tcp"/>
  <port port="6084" protocol="udp"/>
  <port port="15008" protocol="tcp"/>
</service>
