//! Images, and those that publishers offer.

use plasmavmc_proto::api::{Image, Offer};

use super::age;
use super::host::show_room_mb;
use super::table::{Cell, Table};
use crate::parse::show_size_mb;

pub fn images_table(images: &[Image], colours: bool, now_ms: u64) -> String {
    if images.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["NAME", "SIZE", "FILE", "USER", "VMS", "AGE", "SOURCE"]);
    for image in images {
        table.row(vec![
            image.name.clone().into(),
            Cell::number(show_size_mb(image.size_mb)),
            Cell::number(show_bytes(image.file_bytes)),
            image.user.clone().into(),
            Cell::number(image.vms.len()),
            age(now_ms, image.created_at_ms).into(),
            image.source.clone().into(),
        ]);
    }
    table.written(colours)
}

pub fn offers_table(offers: &[Offer], colours: bool) -> String {
    let mut table = Table::new(&["NAME", "TITLE", "USER", "SOURCE"]);
    for offer in offers {
        let cells = [&offer.name, &offer.title, &offer.user, &offer.url];
        table.row(cells.into_iter().map(|cell| Cell::from(cell.as_str())).collect());
    }
    table.written(colours)
}

/// Rounded up to MiB or GiB.
pub(super) fn show_bytes(bytes: u64) -> String {
    show_room_mb(bytes.div_ceil(1 << 20))
}
