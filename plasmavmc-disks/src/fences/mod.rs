//! Keeps the QEMUs of failed hosts away from shared pools, and removes what waited for that.

mod ceph;
mod nfs;
mod purge;
