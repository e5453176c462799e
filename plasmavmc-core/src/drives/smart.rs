//! What the JSON of `smartctl` says about a drive: NVMe, SATA or SAS.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// From this wear on, there is just time to get another SSD.
const WORN_PERCENT: u64 = 90;
// Vendors use the same attribute of SATA for different things, so each must also have the name that smartctl knows for
// the model.
/// Sectors that could not be read, and have not been replaced yet.
const UNREADABLE: [(u64, &str); 2] = [(197, "Pending"), (198, "Uncorr")];
/// Reallocated sectors, and errors that could not be corrected.
const ERRORS: [(u64, &str); 3] = [(5, "Realloc"), (5, "Retired"), (187, "Uncorr")];
/// Their values count down from 100. That of Western Digital, 230, counts up.
const LIFE_LEFT: [(u64, &str); 5] = [
    (169, "Remaining_Lifetime_Perc"),
    (177, "Wear_Leveling_Count"),
    (202, "Percent_Lifetime_Remain"),
    (231, "SSD_Life_Left"),
    (233, "Media_Wearout_Indicator"),
];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// The drive's own verdict.
    pub is_failing: bool,
    pub worn_percent: u64,
    /// Some healthy SSDs show a single one now and then, which does not count.
    pub unreadable_sectors: u64,
    /// In all of its life.
    pub errors: u64,
}

impl Health {
    /// `None`: it has no SMART, or did not answer.
    pub fn parse(json: &Value) -> Option<Self> {
        let number = |pointer| json.pointer(pointer).and_then(Value::as_u64);
        let attributes = |wanted: &'static [(u64, &str)]| {
            let all = json["ata_smart_attributes"]["table"].as_array().into_iter().flatten();
            all.filter(move |it| {
                let name = it["name"].as_str().unwrap_or_default();
                wanted.iter().any(|(id, word)| it["id"] == *id && name.contains(word))
            })
        };
        // Some drives keep other counters in the upper bytes.
        let counts = |wanted| attributes(wanted).filter_map(|it| Some(it["raw"]["value"].as_u64()? & 0xffff));
        let life_left = attributes(&LIFE_LEFT).filter_map(|it| {
            // Drives that smartctl does not know have a plain counter there, whose value is always 0.
            let may_be_counter = it["id"] == 177 || it["id"] == 233;
            it["value"].as_u64().filter(|left| *left > 0 || !may_be_counter)
        });
        let wear = life_left
            .map(|left| 100_u64.saturating_sub(left))
            .chain(number("/nvme_smart_health_information_log/percentage_used"))
            .chain(number("/scsi_percentage_used_endurance_indicator"));
        let errors = counts(&ERRORS)
            .chain(number("/nvme_smart_health_information_log/media_errors"))
            .chain(number("/scsi_grown_defect_list"));
        Some(Self {
            is_failing: !json["smart_status"]["passed"].as_bool()?,
            worn_percent: wear.max().unwrap_or(0),
            unreadable_sectors: counts(&UNREADABLE).max().filter(|it| *it > 1).unwrap_or(0),
            errors: errors.fold(0, u64::saturating_add),
        })
    }

    /// For a drive that has no problem.
    pub fn summary(&self) -> String {
        let wear = (self.worn_percent > 0).then(|| format!(", {} % worn out", self.worn_percent));
        let errors = (self.errors > 0).then(|| format!(", {} errors in its life", self.errors));
        format!("healthy{}{}", wear.unwrap_or_default(), errors.unwrap_or_default())
    }

    /// The worst of what is wrong, and the remedy. The first completes a sentence that begins with the drive.
    pub fn problem(&self, has_new_errors: bool) -> Option<(String, &'static str)> {
        const SCRUB: &str = "Scrub its VMs, and replace it if the number grows";
        Some(if self.is_failing {
            (
                "is failing, by its own account".to_owned(),
                "Drain this host, and replace the drive now",
            )
        } else if self.unreadable_sectors > 0 {
            (format!("cannot read {} of its sectors", self.unreadable_sectors), SCRUB)
        } else if has_new_errors {
            (format!("has new errors, {} in all", self.errors), SCRUB)
        } else if self.worn_percent >= WORN_PERCENT {
            (format!("is {} % worn out", self.worn_percent), "Replace it soon")
        } else {
            return None;
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sata(id: u64, name: &str, value: u64, raw: u64) -> Value {
        json!({"ata_smart_attributes": {"table": [{"id": id, "name": name, "value": value, "raw": {"value": raw}}]}})
    }

    #[test]
    fn each_kind_of_drive_tells_its_wear_and_its_errors() {
        let nvme = |used, errors| json!({"nvme_smart_health_information_log": {"percentage_used": used, "media_errors": errors}});
        for (mut json, expected) in [
            (nvme(89, 0), ""),
            (nvme(112, 0), "is 112 % worn out"),
            (nvme(95, 3), "has new errors, 3 in all"),
            (sata(177, "Wear_Leveling_Count", 8, 2900), "is 92 % worn out"),
            (sata(230, "Media_Wearout_Indicator", 2, 0), ""),
            (sata(169, "Remaining_Lifetime_Perc", 0, 0), "is 100 % worn out"),
            (sata(198, "Host_Reads_GiB", 100, 900), ""),
            (sata(197, "Current_Pending_ECC_Cnt", 100, 1), ""),
            (sata(231, "Temperature_Celsius", 8, 0), ""),
            (sata(233, "Media_Wearout_Indicator", 0, 41_000), ""),
            (
                sata(197, "Current_Pending_Sector", 200, 8),
                "cannot read 8 of its sectors",
            ),
            (sata(5, "Reallocated_Sector_Ct", 100, 2000 << 32), ""),
            (sata(5, "Reallocated_Sector_Ct", 100, 16), "has new errors, 16 in all"),
            (json!({"scsi_grown_defect_list": 2}), "has new errors, 2 in all"),
        ] {
            assert_eq!(Health::parse(&json), None);
            json["smart_status"] = json!({"passed": true});
            let health = Health::parse(&json).unwrap();
            assert_eq!(
                health.problem(health.errors > 0).unwrap_or_default().0,
                expected,
                "{json}"
            );
            json["smart_status"] = json!({"passed": false});
            assert!(
                Health::parse(&json)
                    .unwrap()
                    .problem(true)
                    .unwrap()
                    .0
                    .contains("failing")
            );
        }
    }
}
