//! When hosts were down on purpose. Everything that happens to a host at another time needs another reason.

use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct Outages(Vec<Outage>);

#[derive(Debug)]
struct Outage {
    host: String,
    from_ms: u64,
    /// `None`: it is still down.
    to_ms: Option<u64>,
}

impl Outages {
    pub fn begin(&mut self, host: &str, now_ms: u64) {
        self.0.push(Outage {
            host: host.to_owned(),
            from_ms: now_ms,
            to_ms: None,
        });
    }

    pub fn end(&mut self, host: &str, now_ms: u64) {
        for outage in &mut self.0 {
            if outage.host == host && outage.to_ms.is_none() {
                outage.to_ms = Some(now_ms);
            }
        }
    }

    /// Whether a host has been up all the time since then.
    pub fn is_up_since(&self, host: &str, since_ms: u64) -> bool {
        let mut outages = self.0.iter().filter(|outage| outage.host == host);
        outages.all(|outage| outage.to_ms.is_some_and(|to_ms| to_ms < since_ms))
    }

    /// The fences of hosts that were up, from the names of hosts and the times of their fences.
    pub fn false_fences<'a>(&self, fences: &'a BTreeSet<(String, u64)>) -> Vec<&'a (String, u64)> {
        let has_reason = |(host, at_ms): &(String, u64)| {
            let is_it = |outage: &Outage| {
                outage.host == *host && outage.from_ms <= *at_ms && outage.to_ms.is_none_or(|to_ms| *at_ms <= to_ms)
            };
            self.0.iter().any(is_it)
        };
        fences.iter().filter(|fence| !has_reason(fence)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `h1` was down from 10 to 20, and `h2` is down since 30.
    fn outages() -> Outages {
        let mut outages = Outages::default();
        outages.begin("h1", 10);
        outages.end("h1", 20);
        outages.begin("h2", 30);
        outages
    }

    #[test]
    fn only_fences_of_hosts_that_were_down_have_a_reason() {
        for (host, at_ms, is_false) in [
            ("h1", 9, true),
            ("h1", 10, false),
            ("h1", 20, false),
            ("h1", 21, true),
            ("h2", 15, true),
            ("h2", 99, false),
            ("h3", 15, true),
        ] {
            let fences = BTreeSet::from([(host.to_owned(), at_ms)]);
            let found = outages().false_fences(&fences).len();
            assert_eq!(found, usize::from(is_false), "{host} at {at_ms}");
        }
    }

    #[test]
    fn a_host_is_up_since_the_end_of_its_last_outage() {
        for (host, since_ms, is_up) in [
            ("h1", 15, false),
            ("h1", 20, false),
            ("h1", 21, true),
            ("h2", 99, false),
            ("h3", 0, true),
        ] {
            assert_eq!(outages().is_up_since(host, since_ms), is_up, "{host} since {since_ms}");
        }
    }
}
