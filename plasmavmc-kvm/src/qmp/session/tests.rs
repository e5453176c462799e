//! Tests the protocol with every order of events that a peer, a clock and a socket can cause.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use serde_json::json;

use super::*;

const LONG: Duration = Duration::from_secs(3600);

fn request(token: usize, deadline: Instant) -> SessionRequest<usize> {
    SessionRequest {
        name: format!("command-{token}"),
        arguments: json!({ "token": token }),
        fd: None,
        is_oob: false,
        deadline,
        token,
    }
}

/// Writes everything that may be written, and returns the commands that QEMU would read.
fn flush(session: &mut QmpSession<usize>) -> Vec<Value> {
    let written = write_all(session);
    let lines = written.split(|&byte| byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| serde_json::from_slice(line).unwrap()).collect()
}

fn write_all(session: &mut QmpSession<usize>) -> Vec<u8> {
    let mut written = Vec::new();
    while let Some((bytes, _)) = session.bytes_to_send() {
        written.extend_from_slice(bytes);
        let count = bytes.len();
        session.mark_sent(count);
    }
    written
}

fn receive(session: &mut QmpSession<usize>, text: &str) -> Vec<SessionOutput<usize>> {
    let mut outputs = Vec::new();
    session.receive_bytes(text.as_bytes(), &mut outputs).unwrap();
    outputs
}

fn reply(command: &Value) -> String {
    format!(
        "{}\n",
        json!({ "return": command["arguments"]["token"], "id": command["id"] })
    )
}

fn answered(token: usize) -> SessionOutput<usize> {
    SessionOutput::Done {
        token,
        outcome: QmpOutcome::Answered(Ok(json!(token))),
    }
}

#[test]
fn no_more_than_the_window_is_ever_unanswered() {
    let later = Instant::now() + LONG;
    let mut session = QmpSession::new();
    for token in 0..20 {
        session.enqueue_command(request(token, later));
    }
    let mut seen = flush(&mut session);
    assert_eq!(seen.len(), MAX_IN_FLIGHT);
    for token in 0..20 {
        let outputs = receive(&mut session, &reply(&seen[token]));
        assert_eq!(outputs, [answered(token)]);
        seen.extend(flush(&mut session));
        assert!(seen.len() <= token + 1 + MAX_IN_FLIGHT);
    }
}

#[test]
fn a_late_reply_is_nobodys_and_frees_its_place() {
    let start = Instant::now();
    let mut session = QmpSession::new();
    for token in 0..MAX_IN_FLIGHT {
        session.enqueue_command(request(token, start));
    }
    let seen = flush(&mut session);
    session.enqueue_command(request(50, start + LONG));
    let mut outputs = Vec::new();
    session.expire_commands(start, &mut outputs);
    assert_eq!(outputs.len(), MAX_IN_FLIGHT);
    assert!(outputs.iter().all(|output| matches!(
        output,
        SessionOutput::Done {
            outcome: QmpOutcome::TimedOut,
            ..
        }
    )));
    assert!(flush(&mut session).is_empty(), "QEMU still holds the places");

    assert_eq!(receive(&mut session, &reply(&seen[3])), [SessionOutput::Late { id: 4 }]);
    let next = flush(&mut session);
    assert_eq!(next[0]["execute"], "command-50");
    assert!(
        matches!(receive(&mut session, &reply(&seen[3]))[..], [SessionOutput::Stray(_)]),
        "a second time"
    );
    assert_eq!(receive(&mut session, &reply(&next[0])), [answered(50)]);
}

#[test]
fn what_was_not_sent_is_told_from_what_was() {
    let start = Instant::now();
    let mut session = QmpSession::new();
    session.enqueue_command(request(1, start));
    session.enqueue_command(request(2, start));
    // QEMU has received one byte of the first command: the rest has to follow, or the stream is corrupt.
    assert!(session.bytes_to_send().is_some());
    session.mark_sent(1);
    let mut outputs = Vec::new();
    session.expire_commands(start, &mut outputs);
    let done = |token, outcome| SessionOutput::Done { token, outcome };
    assert_eq!(outputs, [done(2, QmpOutcome::NotSent), done(1, QmpOutcome::TimedOut)]);
    let rest = session.bytes_to_send().map(|(bytes, _)| bytes.to_vec()).unwrap();
    assert_eq!(
        rest,
        br#""arguments":{"token":1},"execute":"command-1","id":1}"#
            .iter()
            .chain(b"\n")
            .copied()
            .collect::<Vec<u8>>()
    );
}

#[test]
fn a_command_of_which_nothing_was_written_is_taken_back() {
    let start = Instant::now();
    let mut session = QmpSession::new();
    session.enqueue_command(request(1, start));
    assert!(session.bytes_to_send().is_some());
    let mut outputs = Vec::new();
    session.expire_commands(start, &mut outputs);
    assert_eq!(
        outputs,
        [SessionOutput::Done {
            token: 1,
            outcome: QmpOutcome::NotSent
        }]
    );
    assert!(session.bytes_to_send().is_none());
    assert_eq!(session.next_deadline(), None);
}

#[test]
fn a_reply_before_the_command_was_sent_is_not_believed() {
    let mut session = QmpSession::new();
    session.enqueue_command(request(1, Instant::now() + LONG));
    assert!(matches!(
        receive(&mut session, "{\"return\":0,\"id\":1}\n")[..],
        [SessionOutput::Stray(_)]
    ));
    assert!(session.bytes_to_send().is_some());
    session.mark_sent(3);
    assert!(matches!(
        receive(&mut session, "{\"return\":0,\"id\":1}\n")[..],
        [SessionOutput::Stray(_)]
    ));
    write_all(&mut session);
    assert_eq!(receive(&mut session, "{\"return\":1,\"id\":1}\n"), [answered(1)]);
}

#[test]
fn descriptors_go_one_at_a_time_and_with_the_first_byte() {
    let later = Instant::now() + LONG;
    let descriptor = || Some(OwnedFd::from(std::fs::File::open("/dev/null").unwrap()));
    let mut session = QmpSession::new();
    for token in 0..2 {
        session.enqueue_command(SessionRequest {
            fd: descriptor(),
            ..request(token, later)
        });
    }
    assert!(session.bytes_to_send().unwrap().1.is_some());
    session.mark_sent(1);
    assert!(session.bytes_to_send().unwrap().1.is_none(), "passed twice");
    write_all(&mut session);
    assert!(
        session.bytes_to_send().is_none(),
        "the second overtook the first's answer"
    );
    assert_eq!(receive(&mut session, "{\"return\":0,\"id\":1}\n").len(), 1);
    assert!(session.bytes_to_send().unwrap().1.is_some());
}

#[test]
fn an_urgent_command_is_sent_although_qemu_answers_nothing() {
    let later = Instant::now() + LONG;
    let mut session = QmpSession::new();
    for token in 0..10 {
        session.enqueue_command(request(token, later));
    }
    flush(&mut session);
    session.enqueue_command(SessionRequest {
        is_oob: true,
        ..request(10, later)
    });
    let sent = flush(&mut session);
    assert_eq!(sent.len(), 1, "{sent:?}");
    assert_eq!(sent[0]["exec-oob"], "command-10");
}

#[test]
fn at_the_end_everybody_learns_whether_his_command_was_sent() {
    let later = Instant::now() + LONG;
    let mut session = QmpSession::new();
    for token in 0..3 {
        session.enqueue_command(request(token, later));
    }
    let first = session.bytes_to_send().unwrap().0.len();
    session.mark_sent(first);
    assert!(session.bytes_to_send().is_some());
    let mut ends: Vec<(usize, bool)> = session.into_pending().collect();
    ends.sort_unstable();
    assert_eq!(ends, [(0, true), (1, false), (2, false)]);
}

/// What happens to a session, in any order.
#[derive(Debug, Clone)]
enum SessionStep {
    Submit {
        short: bool,
    },
    Write(usize),
    /// Answers the n-th of the commands that were read but not answered.
    Reply {
        which: usize,
        refuse: bool,
    },
    Duplicate(usize),
    Garbage(Vec<u8>),
    Event,
    Expire,
}

fn steps() -> impl Strategy<Value = Vec<SessionStep>> {
    let step = prop_oneof![
        4 => any::<bool>().prop_map(|short| SessionStep::Submit { short }),
        4 => (1_usize..200).prop_map(SessionStep::Write),
        4 => (any::<usize>(), any::<bool>()).prop_map(|(which, refuse)| SessionStep::Reply { which, refuse }),
        1 => any::<usize>().prop_map(SessionStep::Duplicate),
        1 => prop::collection::vec(any::<u8>(), 0..40).prop_map(SessionStep::Garbage),
        1 => Just(SessionStep::Event),
        1 => Just(SessionStep::Expire),
    ];
    prop::collection::vec(step, 0..150)
}

/// Runs the steps, splits the received data into pieces, and checks every output.
#[derive(Default)]
struct SessionHarness {
    written: Vec<u8>,
    unanswered: Vec<Value>,
    answered: Vec<Value>,
    outcomes: BTreeMap<usize, usize>,
    events: usize,
}

impl SessionHarness {
    fn take_in(&mut self, session: &mut QmpSession<usize>, bytes: &[u8], piece: usize) {
        let mut outputs = Vec::new();
        for piece in bytes.chunks(piece) {
            session.receive_bytes(piece, &mut outputs).unwrap();
        }
        self.judge(outputs);
    }

    fn judge(&mut self, outputs: Vec<SessionOutput<usize>>) {
        for output in outputs {
            match output {
                SessionOutput::Done { token, outcome } => {
                    *self.outcomes.entry(token).or_default() += 1;
                    match outcome {
                        QmpOutcome::Answered(Ok(value)) => assert_eq!(value, json!(token), "another's answer"),
                        QmpOutcome::Answered(Err(refusal)) => {
                            assert_eq!(refusal.class, "Invented");
                            assert_eq!(refusal.text, token.to_string(), "another's refusal");
                        }
                        QmpOutcome::NotSent | QmpOutcome::TimedOut => {}
                    }
                }
                SessionOutput::Event(_) => self.events += 1,
                SessionOutput::Late { .. } | SessionOutput::Stray(_) => {}
            }
        }
    }

    fn write(&mut self, session: &mut QmpSession<usize>, count: usize) {
        let Some((bytes, _)) = session.bytes_to_send() else {
            return;
        };
        let count = count.min(bytes.len());
        self.written.extend_from_slice(&bytes[..count]);
        session.mark_sent(count);
        while let Some(end) = self.written.iter().position(|&byte| byte == b'\n') {
            let line: Vec<u8> = self.written.drain(..=end).collect();
            self.unanswered.push(serde_json::from_slice(&line).unwrap());
        }
    }
}

fn answer_to(command: &Value, refuse: bool) -> String {
    if refuse {
        let text = command["arguments"]["token"].to_string();
        return format!(
            "{}\n",
            json!({ "error": { "class": "Invented", "desc": text }, "id": command["id"] })
        );
    }
    reply(command)
}

proptest! {
    #[test]
    fn every_command_gets_one_outcome_and_its_own(steps in steps(), piece in 1_usize..50) {
        let start = Instant::now();
        let mut session = QmpSession::new();
        let mut world = SessionHarness::default();
        let mut submitted = 0;
        let mut events_sent = 0;
        for step in steps {
            match step {
                SessionStep::Submit { short } if session.has_space() => {
                    let deadline = if short { start } else { start + LONG };
                    session.enqueue_command(request(submitted, deadline));
                    submitted += 1;
                }
                SessionStep::Submit { .. } => {}
                SessionStep::Write(count) => world.write(&mut session, count),
                SessionStep::Reply { which, refuse } if !world.unanswered.is_empty() => {
                    let command = world.unanswered.remove(which % world.unanswered.len());
                    world.take_in(&mut session, answer_to(&command, refuse).as_bytes(), piece);
                    world.answered.push(command);
                }
                SessionStep::Duplicate(which) if !world.answered.is_empty() => {
                    let command = &world.answered[which % world.answered.len()];
                    let again = answer_to(command, true);
                    world.take_in(&mut session, again.as_bytes(), piece);
                }
                SessionStep::Reply { .. } | SessionStep::Duplicate(_) => {}
                SessionStep::Garbage(mut bytes) => {
                    bytes.push(b'\n');
                    world.take_in(&mut session, &bytes, piece);
                }
                SessionStep::Event => {
                    world.take_in(&mut session, b"{\"event\":\"INVENTED\",\"data\":{}}\n", piece);
                    events_sent += 1;
                }
                SessionStep::Expire => {
                    let mut outputs = Vec::new();
                    session.expire_commands(start, &mut outputs);
                    world.judge(outputs);
                }
            }
        }
        prop_assert_eq!(world.events, events_sent);
        // Whatever happened before: once QEMU answers everything, every command gets its outcome.
        loop {
            while session.bytes_to_send().is_some() {
                world.write(&mut session, usize::MAX);
            }
            let Some(command) = world.unanswered.pop() else { break };
            world.take_in(&mut session, reply(&command).as_bytes(), piece);
        }
        prop_assert_eq!(session.next_deadline(), None);
        prop_assert!(world.outcomes.values().all(|&count| count == 1), "{:?}", world.outcomes);
        prop_assert_eq!(world.outcomes.len(), submitted);
    }
}
