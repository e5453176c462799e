//! The certificate that servers show to browsers: which names it covers, when it is renewed, and when it is a problem.

use plasmavmc_types::HostRecord;

pub use crate::certificate_record::{AcmeChallenge, AcmeSettings, CertificateRecord, IssuedCertificate, OrderFailure};
use crate::problem::{BySubject, LONG_DELAY_MS, Problem};
use crate::stored::{Entry, Key, SingletonId};
use crate::transaction::Transaction;
use crate::view::ClusterView;

/// Let's Encrypt allows five failures per name and hour.
const RETRY_DELAY_MS: u64 = 15 * 60_000;
const DAY_MS: u64 = 24 * 3_600_000;
const EXPIRY_WARNING_MS: u64 = 21 * DAY_MS;

impl IssuedCertificate {
    /// Whether it is valid for this lower-case name.
    pub fn covers(&self, name: &str) -> bool {
        let domain = name.split_once('.').map(|(_, domain)| domain);
        let matches = |own: &String| own == name || (domain.is_some() && own.strip_prefix("*.") == domain);
        self.names.iter().any(matches)
    }

    /// The name that begins with that of the host.
    pub fn name_of_host(&self, host: &str) -> Option<String> {
        let names = self.names.iter().map(|name| name.replacen('*', host, 1));
        names.into_iter().find(|name| name.split('.').next() == Some(host))
    }

    const fn lifetime_ms(&self) -> u64 {
        self.expires_at_ms.saturating_sub(self.valid_from_ms)
    }
}

impl CertificateRecord {
    /// The settings with which the leader should order a certificate now.
    pub fn due_order(&self, now_ms: u64) -> Option<&AcmeSettings> {
        let is_old = |it: &IssuedCertificate| now_ms >= it.expires_at_ms - it.lifetime_ms() / 3;
        let is_due = match &self.failure {
            Some(failure) => now_ms.abs_diff(failure.at_ms) >= RETRY_DELAY_MS,
            None => self.issued.as_ref().is_none_or(is_old),
        };
        self.acme.as_ref().filter(|_| self.is_requested || is_due)
    }

    pub fn finish_order(&mut self, outcome: Result<IssuedCertificate, String>, now_ms: u64) {
        self.is_requested = false;
        self.http_challenges.clear();
        match outcome {
            Ok(issued) => (self.issued, self.failure) = (Some(issued), None),
            Err(message) => self.failure = Some(OrderFailure { at_ms: now_ms, message }),
        }
    }
}

pub fn record(view: &ClusterView) -> Option<&CertificateRecord> {
    Some(&view.certificate.get(&SingletonId)?.value)
}

pub fn issued(view: &ClusterView) -> Option<&IssuedCertificate> {
    record(view)?.issued.as_ref()
}

pub fn edit(view: &ClusterView, change: impl FnOnce(&mut CertificateRecord)) -> Transaction {
    let mut next = record(view).cloned().unwrap_or_default();
    change(&mut next);
    Transaction::new()
        .expect_unchanged(Key::Certificate(SingletonId), view.certificate.get(&SingletonId))
        .put(Entry::Certificate(SingletonId, next))
}

/// Where browsers reach a host: under its name in the certificate, or else at its address.
pub fn web_address(view: &ClusterView, host: &HostRecord) -> Option<String> {
    let address = host.addresses().first()?.as_str();
    let name = issued(view).and_then(|issued| issued.name_of_host(host.name().as_str()));
    Some(match (name, address.rsplit_once(':')) {
        (Some(name), Some((_, port))) => format!("{name}:{port}"),
        _ => address.to_owned(),
    })
}

pub fn problems(view: &ClusterView, now_ms: u64) -> BySubject<Problem> {
    let failure = record(view).and_then(|record| record.failure.as_ref());
    // The reason is for admins only: the output of a DNS hook may contain its credentials.
    let failure =
        failure.map(|_| "cannot get a certificate for the web page: the certificate settings show why".to_owned());
    let expiry = issued(view).and_then(|issued| match issued.expires_at_ms.saturating_sub(now_ms) {
        0 => Some("the certificate of the web page has expired: replace it".to_owned()),
        left_ms if left_ms < EXPIRY_WARNING_MS.min(issued.lifetime_ms() / 4) => Some(format!(
            "the certificate of the web page expires in less than {} days: replace it",
            left_ms.div_ceil(DAY_MS).max(2)
        )),
        _ => None,
    });
    let found = [("certificate order", failure), ("certificate expiry", expiry)].into_iter();
    found
        .filter_map(|(subject, text)| Some((subject.to_owned(), Problem::with_delay(LONG_DELAY_MS, text?))))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn for_90_days(names: &[&str]) -> IssuedCertificate {
        IssuedCertificate {
            names: names.iter().map(ToString::to_string).collect(),
            expires_at_ms: 90 * DAY_MS,
            ..IssuedCertificate::default()
        }
    }

    #[test]
    fn a_wildcard_covers_one_label_and_names_every_host() {
        let issued = for_90_days(&["vms.example.org", "attic.example.org", "*.lab.example.org"]);
        let names = [
            "vms.example.org",
            "x.lab.example.org",
            "lab.example.org",
            "x.y.lab.example.org",
            "vms",
        ];
        assert_eq!(names.map(|name| issued.covers(name)), [true, true, false, false, false]);
        assert_eq!(issued.name_of_host("attic").unwrap(), "attic.example.org");
        assert_eq!(issued.name_of_host("att").unwrap(), "att.lab.example.org");
        assert_eq!(for_90_days(&["vms.example.org"]).name_of_host("attic"), None);
    }

    #[test]
    fn a_failed_renewal_keeps_the_certificate_is_reported_and_is_repeated() {
        let mut record = CertificateRecord {
            acme: Some(AcmeSettings {
                names: Vec::new(),
                directory_url: String::new(),
                email: String::new(),
                challenge: AcmeChallenge::Dns,
            }),
            ..CertificateRecord::default()
        };
        let reported = |record: &CertificateRecord, day: u64| {
            let mut view = ClusterView::default();
            assert!(edit(&view, |it| *it = record.clone()).apply_to(&mut view, 1));
            problems(&view, day * DAY_MS).into_keys().collect::<Vec<_>>()
        };
        assert!(record.due_order(0).is_some());
        record.finish_order(Ok(for_90_days(&[])), 0);
        assert!(record.due_order(59 * DAY_MS).is_none() && record.due_order(60 * DAY_MS).is_some());
        assert!(reported(&record, 60).is_empty());

        record.finish_order(Err("refused".to_owned()), 60 * DAY_MS);
        assert!(record.issued.is_some() && record.due_order(60 * DAY_MS + 1).is_none());
        assert!(record.due_order(60 * DAY_MS + RETRY_DELAY_MS).is_some());
        assert_eq!(reported(&record, 60), ["certificate order"]);
        assert_eq!(reported(&record, 70), ["certificate expiry", "certificate order"]);
    }
}
