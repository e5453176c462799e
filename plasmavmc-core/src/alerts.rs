//! Which alerts are sent. A problem is reported once when its delay has passed, and once when it is resolved. Its text
//! may change in between.

use crate::problem::{BySubject, Problem};

/// The alerts to send now.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AlertChanges {
    pub fired: Vec<String>,
    pub resolved: Vec<String>,
    /// The open alerts after these are sent.
    pub open: BySubject<String>,
}

/// `problems` have passed through a [`crate::health::History`]. `None`: there is nothing to send.
pub fn due_alerts(problems: &BySubject<Problem>, open: &BySubject<String>) -> Option<AlertChanges> {
    let mut changes = AlertChanges::default();
    for (key, problem) in problems {
        if let Some(reported) = open.get(key) {
            changes.open.insert(key.clone(), reported.clone());
        } else if problem.delay_ms == 0 {
            changes.open.insert(key.clone(), problem.text.clone());
            changes.fired.push(problem.message());
        }
    }
    let resolved = open.iter().filter(|(key, _)| !problems.contains_key(*key));
    changes.resolved = resolved.map(|(_, text)| text.clone()).collect();
    (changes.open != *open).then_some(changes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::History;

    #[test]
    fn a_problem_is_told_once_when_it_has_lasted_and_once_when_it_is_over() {
        let (mut history, mut open) = (History::default(), BySubject::new());
        let mut at = |now_ms: u64, text: Option<&str>| {
            let problem = text.map(|text| ("pool".to_owned(), Problem::with_delay(10, text.to_owned())));
            let problems = history.observe(problem.into_iter().collect(), now_ms, now_ms);
            let changes = due_alerts(&problems, &open)?;
            open = changes.open;
            Some(format!("{:?} {:?}", changes.fired, changes.resolved))
        };
        assert_eq!((at(0, Some("9 free")), at(9, None)), (None, None));
        assert_eq!((at(10, Some("9 free")), at(19, Some("8 free"))), (None, None));
        assert_eq!(at(20, Some("7 free")).unwrap(), r#"["7 free"] []"#);
        assert_eq!(at(30, Some("6 free")), None);
        assert_eq!(at(31, None).unwrap(), r#"[] ["7 free"]"#);
        assert_eq!(at(50, None), None);
    }
}
