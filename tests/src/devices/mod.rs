//! USB and PCI devices: played ones in namespaces, and those of an emulated machine with an IOMMU.

mod machine;
pub mod usb;

use anyhow::Result;
use serde::Serialize;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only the played USB device
    #[arg(long)]
    without_machine: bool,
    /// Only these cases on the machine
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    cases: usize,
    pub failed: usize,
    usb_back_s: f64,
    problems: Vec<String>,
}

impl Report {
    fn note(&mut self, outcome: Result<()>) {
        if let Err(error) = outcome {
            eprintln!("{error:?}");
            self.failed += 1;
            self.problems.push(error.root_cause().to_string());
        }
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let mut report = Report::default();
    if options.only.is_empty() {
        let outcome = usb::run(&usb::CASES, &mut report);
        report.note(outcome);
    }
    if !options.without_machine {
        let outcome = machine::run(&options.only, &mut report);
        report.note(outcome);
    }
    Ok(report)
}
