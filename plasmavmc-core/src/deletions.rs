//! Everything that the cluster deletes by itself, and the stored fact that allows it. This module has no code. Whoever
//! adds a deletion adds a row.
//!
//! The fact is a tombstone, a deadline or a consent. An empty or short listing is none, and neither is a setting that a
//! user can turn back. A row that says *released* rests on a record that names all that is still needed: the commit that
//! takes a name out of that record is the fact. Such a record must have been read, so an unreadable one stops the deletion.
//!
//! | what is deleted | the fact that allows it | where |
//! |---|---|---|
//! | **Disks** | | |
//! | the disks, replicas and claim files of a deleted VM | its tombstone; for the disks, without `keeps_disks` | `reconcile::disks`, `replicas::replica` |
//! | the same on a host that has missed the deletion | `/deleted-vms/ID`, of this recovery generation, and newer than the files. Not in a shared pool | `pools::deleted_at_ms` |
//! | the same in Ceph, if its host was removed | the tombstone that was just removed, while no restore uses the id | `pools::abandoned_volumes` |
//! | a deleted volume in Ceph | its name `plasmavmc.deleted-ID`, which the deletion gave it | `disks::fences::purge` |
//! | a surplus replica | `is_surplus` in the record of the replicas, while enough others are in sync and alive | `replicas::replica` |
//! | the old data of a replica that has no room for a resync | the commit that makes it `is_incomplete` | `snapshots::discard` |
//! | a replica's copy of a removed disk | the status lists the volume as removed, its id file calls it `expendable`, and the primary has a file of it | `disks::replicas::files` |
//! | the old files of a moved disk | `disk_move` in the phase `Committed` | `disks::moving` |
//! | a temporary VM: an opened backup | `temporary` in its record, with the deadline | `backups::temporary` |
//! | a temporary VM: a restore test, rehearsal or drill | `temporary` in its record, and the end of its operation | `backups::temporary` |
//! | the VM of a dead host that a restore replaces; its disks are kept | `succeeds` in the operation, and the host's closed session | `operations::replace` |
//! | **Snapshots** | | |
//! | the snapshot `undo` | a day since its `at_ms`, or `may_discard` in the next revert or restore | `snapshots`, `snapshots::consent` |
//! | the snapshots of disks that a restore has replaced | those of `undo`, to which they belong | `snapshots::consent` |
//! | what a guest has written during a live restore | `may_discard` in the next restore | `snapshots::consent` |
//! | sealed layers, RBD snapshots, firmware archives, checksum tables | *released* by the VM's restore points and open operations. No layer while the disk or a snapshot is damaged | `snapshots::seals`, `snapshots::tree` |
//! | staged files, and the files of an `undo` that is gone | *released* by all restore points and open operations. In a shared directory, only those of a VM or an operation that the store knows | `snapshots::needed_tags` |
//! | the temporary snapshot and images of a clone | an item of its workflow; for an image, also its reserved name once that item has ended | `operations::workflow` |
//! | **Backups** | | |
//! | an old backup | the retention of the plan that it names, after a newer backup. A shorter one needs consent | `backups::retention`, `crates/backup` |
//! | data in a repository | its mark in the index, a day old. It is marked only when *released*: every backup that has a receipt, or that the store knows, is listed and whole, and none needs it | `backups::faults`, `crates/backup` |
//! | the network of a rehearsal | its `stand_in`, once that rehearsal has ended and no VM uses it | `backups::rehearsal` |
//! | **Images** | | |
//! | the file of an image | `/dropped-images/DIGEST`, while no record and no header in the pool names it | `vms::volumes::unused_images` |
//! | **Records** | | |
//! | a VM's tombstone | the report that nothing of it runs and that its volumes are gone, or the removal of its host | `plan::purge` |
//! | finished operations | a day since their end, or their number | `plan::garbage` |
//! | records of dropped images, kept disks and deleted VMs | their number. The files stay | `plan::garbage` |
//! | requests, join tokens, logins | their time or deadline; requests also by their number | `server::control::housekeeping` |
//! | decisions, the audit log | their number | `server::control::housekeeping` |
//! | what an environment no longer declares | its record of what it has created, and the caller's `prune` | `environments::plan::prune` |
//! | **Without a stored fact, because nothing of a guest is lost** | | |
//! | unfinished files: downloads, imports, partial images and layers, temporary files | their reserved names, and their age or the lock of their VM | `disks::images::clean`, `disks::layers` |
//! | the metadata of a replica | the pool has no other file of that VM, and the store has no such VM | `disks::images::clean` |
//! | old claim files | a newer claim of this host | `host::agent::claims` |
//! | the usage history of a VM | the store has no such VM | `host::node::history` |
//! | the beginning of a log of QEMU | its size | `kvm::runtime::log` |
//! | the cache of a backup target | its age, or a full disk | `crates/backup` |
