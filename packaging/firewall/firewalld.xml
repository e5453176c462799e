<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>PlasmaVMC host</short>
  <description>The API and the web page, the cluster, disk replication, and the networks of VMs</description>
  <port protocol="tcp" port="50051"/>
  <port protocol="tcp" port="50052"/>
  <port protocol="tcp" port="61000-61255"/>
  <port protocol="udp" port="4789"/>
  <port protocol="udp" port="50051"/>
  <port protocol="udp" port="50052"/>
</service>
