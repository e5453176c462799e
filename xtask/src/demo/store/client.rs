//! The `chainfire` program as a client.

use std::time::Duration;

use anyhow::{Result, bail};
use serde::Deserialize;

use crate::demo::program::Program;

/// Much longer than any normal call. A call that exceeds it is killed.
pub const CALL_WITHIN: Duration = Duration::from_secs(15);

/// Calls one or more servers.
pub struct Client(pub Program);

/// The fields of `chainfire status -o json` that the demo needs.
#[derive(Debug, Deserialize)]
pub struct Status {
    #[serde(default)]
    pub leader_id: u64,
    pub member: Member,
    #[serde(default)]
    pub members: Vec<Member>,
    #[serde(default)]
    pub applied_index: u64,
    #[serde(default)]
    pub problem: Option<String>,
}

#[derive(Debug, Deserialize)]
pub struct Member {
    pub id: u64,
    #[serde(default)]
    pub address: String,
    #[serde(default)]
    pub voter: bool,
}

impl Status {
    /// Fails with the reason if this member cannot serve as one of `voters`.
    pub fn check_serving(&self, voters: usize) -> Result<()> {
        if let Some(problem) = self.problem.as_deref().filter(|problem| !problem.is_empty()) {
            bail!("member {} says: {problem}", self.member.id);
        }
        if self.leader_id == 0 {
            bail!("member {} has no leader", self.member.id);
        }
        let known = self.members.iter().filter(|member| member.voter).count();
        if known != voters {
            bail!("member {} knows {known} of {voters} voters", self.member.id);
        }
        Ok(())
    }
}

impl Client {
    pub fn put(&self, key: &str, value: &str) -> Result<()> {
        self.0.call(&["put", key, value]).map(drop)
    }

    pub fn get(&self, key: &str) -> Result<String> {
        #[derive(Deserialize)]
        struct Found {
            value: String,
        }
        Ok(self.0.json::<Found>(&["get", key])?.value)
    }

    pub fn status(&self) -> Result<Status> {
        self.0.json(&["status"])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(text: &str) -> Status {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn a_member_serves_with_a_leader_all_voters_and_no_problem() {
        let good = r#"{"leader_id":1,"member":{"id":2,"address":"a:1","voter":true},"problem":"","term":3,
                      "members":[{"id":1,"voter":true},{"id":2,"voter":true}]}"#;
        status(good).check_serving(2).unwrap();
        assert!(status(good).check_serving(3).is_err());
        assert!(
            status(&good.replace("\"leader_id\":1", "\"leader_id\":0"))
                .check_serving(2)
                .is_err()
        );
        let ill = good.replace("\"problem\":\"\"", "\"problem\":\"the disk is full\"");
        let error = status(&ill).check_serving(2).unwrap_err();
        assert!(error.to_string().contains("the disk is full"));
    }
}
