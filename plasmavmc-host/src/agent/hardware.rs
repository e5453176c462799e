//! Distinguishes this machine from another one that has a copy of its disk, by the ids of its board and the permanent
//! addresses of its network cards.
//!
//! Any of them may change while a machine is in use: a card is added, replaced or put into a bond, new firmware
//! generates another id, or a driver loads too late. So some of them have to match, not all.
//!
//! Must never: use anything that is stored on the disk, since a copy has it too (`/etc/machine-id`, a configured
//! address); take another machine for this one because a card was moved into it.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Ids that a manufacturer gave to many boards.
const SHARED_BOARD_IDS: [&str; 3] = [
    "03000200-0400-0500-0006-000700080009",
    "00020003-0004-0005-0006-000700080009",
    "12345678-1234-5678-90ab-cddeefaabbcc",
];

/// The hardware ids of one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardwareIds {
    pub board_id: Option<String>,
    pub board_serial: Option<String>,
    /// Addresses of network cards, except USB ones, which people move between machines.
    pub cards: BTreeSet<String>,
}

impl HardwareIds {
    /// Reads the ids of the machine that this program runs on.
    pub fn detect() -> Self {
        Self::from_sysfs(Path::new("/sys"))
    }

    fn from_sysfs(sys: &Path) -> Self {
        let read = |path: &str| std::fs::read_to_string(sys.join(path)).unwrap_or_default();
        let text = |path: &str| read(path).trim_matches(['\0', '\n', ' ']).to_ascii_lowercase();
        // Boards without DMI, such as the Raspberry Pi, have it in their device tree.
        let serials = ["class/dmi/id/board_serial", "firmware/devicetree/base/serial-number"];
        let interfaces = std::fs::read_dir(sys.join("class/net")).into_iter().flatten().flatten();
        Self {
            board_id: Some(text("class/dmi/id/product_uuid")).filter(|id| is_board_id(id)),
            board_serial: serials
                .map(text)
                .into_iter()
                .find(|serial| is_real_serial_number(serial)),
            cards: interfaces
                .filter_map(|interface| permanent_mac(&interface.path()))
                .collect(),
        }
    }

    /// Whether both describe the same machine, at two points in time.
    ///
    /// What has to match: both board ids; or one of them and a card; or one of them if there is nothing else to
    /// compare. If no board id can be compared, a card.
    pub fn is_same_machine(&self, other: &Self) -> bool {
        let board = [
            (&self.board_id, &other.board_id),
            (&self.board_serial, &other.board_serial),
        ];
        let compared = board
            .iter()
            .filter_map(|(one, other)| Some(one.as_ref()? == other.as_ref()?));
        let (agree, differ): (Vec<bool>, Vec<bool>) = compared.partition(|agrees| *agrees);
        let shares_card = !self.cards.is_disjoint(&other.cards);
        let is_without_cards = self.cards.is_empty() || other.cards.is_empty();
        match (agree.len(), differ.len()) {
            (2, _) => true,
            (1, 0) => shares_card || is_without_cards,
            (1, _) | (0, 0) => shares_card,
            _ => false,
        }
    }
}

fn is_board_id(text: &str) -> bool {
    let mut digits = text.chars().filter(char::is_ascii_hexdigit);
    let first = digits.next();
    digits.any(|digit| Some(digit) != first) && !SHARED_BOARD_IDS.contains(&text)
}

/// Many boards report "Default string", "To be filled by O.E.M.", "None", "0123456789" or "00000000".
fn is_real_serial_number(text: &str) -> bool {
    let first = text.chars().next();
    let has_digit = text.chars().any(|c| c.is_ascii_digit());
    let is_one = has_digit && !text.contains(' ') && text.chars().any(|c| Some(c) != first);
    is_one && !"01234567890".contains(text)
}

/// The permanent address of a card, set by its manufacturer.
fn permanent_mac(interface: &Path) -> Option<String> {
    let device = interface.join("device");
    let bus = std::fs::read_link(device.join("subsystem")).unwrap_or_default();
    if !device.exists() || bus.ends_with("usb") {
        return None;
    }
    let read = |name: &str| std::fs::read_to_string(interface.join(name)).map(|text| text.trim().to_ascii_lowercase());
    // 0: the permanent address. Otherwise it is random or was set, for example by a bond, which keeps the permanent
    // one.
    let is_changed = read("addr_assign_type").is_ok_and(|kind| kind != "0");
    let address = if is_changed {
        read("bonding_slave/perm_hwaddr")
    } else {
        read("address")
    };
    address
        .ok()
        .filter(|address| address.chars().any(|c| c.is_ascii_hexdigit() && c != '0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Board id, board serial and cards, each a letter; `-` is none.
    fn hardware(text: &str) -> HardwareIds {
        let mut words = text.split(' ');
        let mut mark = || words.next().filter(|word| *word != "-").map(str::to_owned);
        HardwareIds {
            board_id: mark(),
            board_serial: mark(),
            cards: mark()
                .into_iter()
                .flat_map(|cards| cards.chars().map(String::from).collect::<Vec<_>>())
                .collect(),
        }
    }

    #[test]
    fn a_machine_is_known_by_enough_of_its_marks_and_a_copy_of_its_disk_by_none() {
        let check = |before: &str, now: &str, expected: bool| {
            let (one, other) = (hardware(before), hardware(now));
            assert_eq!(one.is_same_machine(&other), expected, "{before}, then {now}");
            assert_eq!(other.is_same_machine(&one), expected, "{now}, then {before}");
        };
        check("u s ab", "u s ab", true);
        check("u s a", "u s ab", true); // a card was added
        check("u s a", "u s b", true); // the only one was replaced
        check("u s a", "v s a", true); // the firmware generated another id
        check("u - ab", "u - bc", true);
        check("u - a", "u - -", true); // its driver loaded too late
        check("u - -", "u - -", true);
        check("- - a", "- - ab", true);
        check("u s a", "v t b", false); // a copy in another machine
        check("u s a", "v t a", false); // and the card was moved there
        check("u - a", "v - a", false);
        check("u - a", "u - b", false); // two boards with the same id
        check("u s a", "u t b", false);
        check("- - a", "- - b", false);
        check("- - -", "- - -", false);
        check("u s a", "- - b", false);
    }

    fn card(sys: &Path, name: &str, files: &[(&str, &str)]) {
        let directory = sys.join("class/net").join(name);
        std::fs::create_dir_all(directory.join("device")).unwrap();
        std::fs::create_dir_all(directory.join("bonding_slave")).unwrap();
        for (file, text) in files {
            std::fs::write(directory.join(file), format!("{text}\n")).unwrap();
        }
    }

    #[test]
    fn only_what_is_part_of_the_machine_counts() {
        let directory = tempfile::tempdir().unwrap();
        let sys = directory.path();
        assert_eq!(HardwareIds::from_sysfs(sys), HardwareIds::default());
        card(
            sys,
            "eth0",
            &[("address", "52:54:00:00:00:01"), ("addr_assign_type", "0")],
        );
        let in_bond = [
            ("address", "52:54:00:00:00:01"),
            ("addr_assign_type", "3"),
            ("bonding_slave/perm_hwaddr", "52:54:00:00:00:02"),
        ];
        card(sys, "eth1", &in_bond);
        card(
            sys,
            "eth2",
            &[("address", "52:54:00:00:00:03"), ("addr_assign_type", "3")],
        );
        card(sys, "usb0", &[("address", "52:54:00:00:00:04")]);
        std::os::unix::fs::symlink("../../bus/usb", sys.join("class/net/usb0/device/subsystem")).unwrap();
        std::fs::create_dir_all(sys.join("class/net/veth0")).unwrap();
        std::fs::write(sys.join("class/net/veth0/address"), "52:54:00:00:00:05\n").unwrap();
        let cards = ["52:54:00:00:00:01", "52:54:00:00:00:02"].map(str::to_owned);
        let by_cards = HardwareIds {
            cards: cards.into(),
            ..HardwareIds::default()
        };
        assert_eq!(HardwareIds::from_sysfs(sys), by_cards);

        std::fs::create_dir_all(sys.join("class/dmi/id")).unwrap();
        let check = |id: &str, serial: &str, expected: (Option<&str>, Option<&str>)| {
            std::fs::write(sys.join("class/dmi/id/product_uuid"), format!("{id}\n")).unwrap();
            std::fs::write(sys.join("class/dmi/id/board_serial"), format!("{serial}\n")).unwrap();
            let found = HardwareIds::from_sysfs(sys);
            let found = (found.board_id.as_deref(), found.board_serial.as_deref());
            assert_eq!(found, expected, "{id} {serial}");
        };
        let id = "4c4c4544-0042-3510-8052-b4c04f4d3732";
        check(
            &id.to_ascii_uppercase(),
            "/4V8K9S3/CN12/",
            (Some(id), Some("/4v8k9s3/cn12/")),
        );
        check(SHARED_BOARD_IDS[0], "Default string", (None, None));
        check(
            "00000000-0000-0000-0000-000000000000",
            "To be filled by O.E.M.",
            (None, None),
        );
        check("ffffffff-ffff-ffff-ffff-ffffffffffff", "0123456789", (None, None));
        check("", "None", (None, None));
    }
}
