//! Writes the descriptors of the API to standard output. The web page generates its types from them.

use std::io::{Result, Write, stdout};

fn main() -> Result<()> {
    stdout().write_all(plasmavmc_proto::DESCRIPTORS)
}
