//! A machine with Debian installs the release from its apt repository, as the manual says, and upgrades from it.

use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::hosts::read_document;
use crate::lab::hosts::Lab;
use crate::lab::metal::{MetalLab, wait_for_all};
use crate::lab::prose::parse_blocks;
use crate::lab::repository::publish;

/// Copies the release and its key, and makes the next version of the package.
const PREPARE: &str = r#"
cp -r "$1"/lab/repository{,.keys} .
(cd repository && sha256sum --check --quiet SHA256SUMS && gpg --dearmor <plasmavmc.asc >../key.gpg)
gpgv --quiet --keyring ./key.gpg repository/SHA256SUMS{.asc,}
dpkg-deb --raw-extract repository/pool/*.deb tree
echo next >>tree/usr/bin/plasmavmc-server
sed -i 's/^Version: .*/&+1/' tree/DEBIAN/control
dpkg-deb -Zgzip -z1 --build tree next.deb"#;
const SERVE: &str = "mkdir served; cp -r repository/* served; python3 -m http.server -d served 8080 >/dev/null 2>&1 &";
/// The lab has no mirror of Debian. The machine has the packages that ours depends on.
const OFFLINE: &str = "rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*; [[ ! -e /usr/bin/plasmavmc ]]";
const FIRST_VM: &str =
    "soon plasmavmc cluster init; plasmavmc cluster set-timings --scale 4; bare web; qemu_of web >pid
    /usr/lib/apt/apt-helper download-file http://127.0.0.1:50051/docs/INSTALL.html page; grep -q 'apt repository' page";
const UNCHANGED: &str =
    "[[ $(dpkg-query --show plasmavmc) == plasmavmc*[0-9] && $(dpkg-query --show plasmavmc) != *+1 ]]";

pub fn run() -> Result<()> {
    let metal = MetalLab::in_lab(Arc::new(Lab::with_hosts(4)?), "host13")?;
    let directory = metal.lab.directory().to_owned();
    let mut prepare = Command::new("bash");
    prepare.args(["-ec", PREPARE, "prepare"]).arg(super::target()?);
    let prepared = prepare.current_dir(&directory).output()?;
    ensure!(prepared.status.success(), "{prepared:?}");
    metal.power_on(&[0])?;
    metal.on_client(SERVE)?;
    let functions = read_document("tests/src/hosts/functions.sh")?;
    let on_machine = |script: &str| wait_for_all([metal.spawn(0, &format!("{functions}\n{script}"))]).map(drop);
    on_machine(OFFLINE)?;
    for block in parse_blocks(&read_document("docs/INSTALL.md")?)? {
        on_machine(&block.script)?;
    }
    on_machine(FIRST_VM)?;

    let next = [directory.join("next.deb")];
    let serve = |name: &str| metal.on_client(&format!("cp -r {name}/{{dists,pool}} served"));
    let is_refused = |why: &str| on_machine(&format!("says '{why}' plasmavmc cluster upgrade --yes; {UNCHANGED}"));
    publish(&directory, "forged", &next)?;
    serve("forged")?;
    is_refused("the apt repository cannot be read or verified")?;
    on_machine(&format!("apt-get update || true; apt-get upgrade --yes; {UNCHANGED}"))?;

    publish(&directory, "repository", &next)?;
    serve("repository")?;
    metal.on_client("printf evil | dd of=served/pool/next.deb bs=1 seek=9999 conv=notrunc")?;
    is_refused("the package cannot be downloaded or verified")?;
    serve("repository")?;
    on_machine("says '1 is running on alpha' plasmavmc cluster upgrade --yes; [[ $(qemu_of web) == $(<pid) ]]")
}
