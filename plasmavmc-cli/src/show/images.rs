//! Images, and those that publishers offer.

use plasmavmc_proto::api::{Image, Offer};

use super::age;
use super::host::format_space_mb;
use super::table::{Cell, Table};
use crate::parse::format_size_mb;

pub fn images_table(images: &[Image], colours: bool, now_ms: u64) -> String {
    if images.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["NAME", "SIZE", "FILE", "USER", "VMS", "AGE", "SOURCE"]);
    for image in images {
        table.add_row(vec![
            image.name.clone().into(),
            Cell::number(format_size_mb(image.size_mb)),
            Cell::number(format_bytes(image.file_bytes)),
            image.user.clone().into(),
            Cell::number(image.vms.len()),
            age(now_ms, image.created_at_ms).into(),
            image.source.clone().into(),
        ]);
    }
    table.render(colours)
}

pub fn catalogue_table(offers: &[Offer], colours: bool) -> String {
    let mut table = Table::new(&["NAME", "TITLE", "USER", "SOURCE"]);
    for offer in offers {
        let cells = [&offer.name, &offer.title, &offer.user, &offer.url];
        table.add_row(cells.into_iter().map(|cell| Cell::from(cell.as_str())).collect());
    }
    table.render(colours)
}

/// Rounded up to MiB or GiB.
pub(super) fn format_bytes(bytes: u64) -> String {
    format_space_mb(bytes.div_ceil(1 << 20))
}
