//! The findings of a drill.

use plasmavmc_types::{Finding, Verdict};

use crate::api;

pub fn finding_to_api(finding: &Finding) -> api::Finding {
    let verdict = match finding.verdict {
        Verdict::Good => api::finding::Verdict::Good,
        Verdict::Skipped => api::finding::Verdict::Skipped,
        Verdict::Warning => api::finding::Verdict::Warning,
        Verdict::Bad => api::finding::Verdict::Bad,
    };
    api::Finding {
        check: finding.check.clone(),
        verdict: verdict.into(),
        text: finding.text.clone(),
        remedy: finding.remedy.clone(),
    }
}

pub fn finding_from_api(finding: api::Finding) -> Finding {
    let verdict = match finding.verdict() {
        api::finding::Verdict::Good => Verdict::Good,
        api::finding::Verdict::Skipped => Verdict::Skipped,
        api::finding::Verdict::Warning | api::finding::Verdict::Unspecified => Verdict::Warning,
        api::finding::Verdict::Bad => Verdict::Bad,
    };
    verdict.of(finding.check, finding.text).with_remedy(finding.remedy)
}
