---
namespace: plasmavmc
name: cluster
version: 0.9.0
readme: README.md
authors:
  - The PlasmaVMC developers
description: Inventory, connection and modules for the VMs of a PlasmaVMC cluster
license:
  - MIT
  - Apache-2.0
tags:
  - cloud
  - infrastructure
