//! Decides which messages of a guest are accepted. Pure.

use plasmavmc_agent::frame;
use plasmavmc_agent::message::{Hello, Ping, Report, ToGuest, ToHost, to_guest, to_host};
use prost::Message;

const REPORT_INTERVAL_MS: u32 = 10_000;

/// One connection of QEMU.
#[derive(Debug)]
pub struct TelemetrySession {
    /// Never 0: an agent that has not been pinged sends 0.
    number: u64,
    is_established: bool,
}

#[derive(Debug, PartialEq)]
pub enum GuestMessage {
    Hello(Hello),
    Report(Report),
    /// An agent that does not know the session: it has just started.
    UnknownSession,
    /// A message of a later version, or none at all.
    Ignored,
}

impl TelemetrySession {
    pub fn new(number: u64) -> Self {
        Self {
            number: number.max(1),
            is_established: false,
        }
    }

    /// The frame that asks the agent for its name and for reports.
    pub fn ping_frame(&self) -> Vec<u8> {
        let ping = Ping {
            session: self.number,
            report_every_ms: REPORT_INTERVAL_MS,
        };
        let message = ToGuest {
            message: Some(to_guest::Message::Ping(ping)),
        };
        frame::encode(&message.encode_to_vec()).expect("a ping has some 20 bytes")
    }

    pub fn decode_message(&mut self, payload: &[u8]) -> GuestMessage {
        let message = ToHost::decode(payload).ok().and_then(|decoded| decoded.message);
        match message {
            Some(to_host::Message::Hello(hello)) => {
                self.is_established = hello.session == self.number;
                if self.is_established {
                    GuestMessage::Hello(hello)
                } else {
                    GuestMessage::UnknownSession
                }
            }
            Some(to_host::Message::Report(report)) if self.is_established => GuestMessage::Report(report),
            Some(to_host::Message::Report(_)) => GuestMessage::UnknownSession,
            None => GuestMessage::Ignored,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload(message: to_host::Message) -> Vec<u8> {
        ToHost { message: Some(message) }.encode_to_vec()
    }

    #[test]
    fn reports_count_from_the_answer_on_until_another_agent_speaks() {
        let mut session = TelemetrySession::new(7);
        let hello = |session| Hello {
            session,
            ..Hello::default()
        };
        let report = payload(to_host::Message::Report(Report::default()));
        assert_eq!(session.decode_message(&report), GuestMessage::UnknownSession);
        assert_eq!(
            session.decode_message(&payload(to_host::Message::Hello(hello(0)))),
            GuestMessage::UnknownSession
        );
        assert_eq!(
            session.decode_message(&payload(to_host::Message::Hello(hello(7)))),
            GuestMessage::Hello(hello(7))
        );
        assert_eq!(session.decode_message(&report), GuestMessage::Report(Report::default()));
        assert_eq!(
            session.decode_message(&payload(to_host::Message::Hello(hello(0)))),
            GuestMessage::UnknownSession
        );
        assert_eq!(session.decode_message(&report), GuestMessage::UnknownSession);
    }

    #[test]
    fn what_is_unknown_is_ignored() {
        // Field 9, which no version has yet, and bytes that are no message.
        for payload in [&b"\x4a\x01x"[..], b"", b"\xff\xff"] {
            assert_eq!(
                TelemetrySession::new(7).decode_message(payload),
                GuestMessage::Ignored,
                "{payload:?}"
            );
        }
    }
}
