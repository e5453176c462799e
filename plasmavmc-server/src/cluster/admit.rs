//! Admitting a host: what a member does for a host that joins.
//!
//! A host may retry with the token it has used, since the response to its first call may have been lost. The retry must
//! describe the same host, and no server may have continued under its id since: the answer contains the key of the
//! cluster, and others may have seen the token by then.
//!
//! Must never: change an existing host record. It belongs to a host that may be running. Others may know its id, too: a
//! copy of its disk does.

use chainfire::proto::StatusResponse;
use plasmavmc_api::access::authority;
use plasmavmc_api::{ApiError, ClusterError, Member};
use plasmavmc_core::failover::ha::MIN_VOTERS;
use plasmavmc_core::versions;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::visible::is_host_loss_unconfirmed;
use plasmavmc_proto::api::{AdmitRequest, AdmitResponse};
use plasmavmc_store::{SingletonId, Transaction};
use plasmavmc_types::{Address, FeatureLevel, HostId, HostName, HostRecord, Reason, Software, Validator};

use super::status::raft_status;
use super::{records, tokens};

const MAX_VERSION_BYTES: usize = 128;

pub async fn admit(member: &Member, request: &AdmitRequest) -> Result<AdmitResponse, ApiError> {
    let record = parse_host_record(request)?;
    let backend = &member.backend;
    backend.catch_up().await?;
    let before = raft_status(member).await?;
    let admitted = backend.change(|view| {
        let token = tokens::verify(view, &request.token)?;
        authority::check_no_key_rotation(view)?;
        if let Some(why) = FeatureLevel(request.feature_level).mismatch(versions::cluster_level(view)) {
            return Err(Reason::FeatureLevel.error(why).into());
        }
        if check_join(view, &record)? == JoinKind::Repeated {
            if has_joined(&before, &record) {
                let (host, id) = (record.name().to_string(), record.id());
                return Err(ClusterError::HostIdTaken { host, id }.into());
            }
            return Ok(None);
        }
        let write = records::lock_via_config_write(token.consume(Transaction::new())?, view.config.get(&SingletonId));
        Ok(Some(write.create(record.clone())))
    });
    admitted.await?;
    tracing::info!(host = %record.name(), id = %record.id(), version = %request.version, "admitted");
    Ok(admit_response(member, raft_status(member).await?))
}

/// Whether a join request is new or a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JoinKind {
    New,
    /// It was admitted before, and has not started since.
    Repeated,
}

fn check_join(view: &ClusterView, joining: &HostRecord) -> Result<JoinKind, ClusterError> {
    let existing = view.hosts.get(&joining.id());
    if is_host_loss_unconfirmed(view, joining.id()) {
        let host = joining.name().to_string();
        return Err(ClusterError::HostUnconfirmed { host });
    }
    if let Some(record) = existing.and_then(|host| host.record.as_ref()) {
        let has_begun = existing.is_some_and(|host| host.session.is_some());
        if !has_begun && record.value.refreshed_by(joining) == record.value {
            return Ok(JoinKind::Repeated);
        }
        let (host, id) = (record.value.name().to_string(), joining.id());
        return Err(ClusterError::HostIdTaken { host, id });
    }
    if let Some(host) = records::host_with_same_name(view, joining).map(HostRecord::id) {
        let name = joining.name().to_string();
        return Err(ClusterError::HostNameTaken { name, host });
    }
    for other in view.host_records() {
        let own = || joining.addresses().iter().chain(joining.cluster_address());
        let mut theirs = other.addresses().iter().chain(other.cluster_address());
        if let Some(address) = theirs.find(|address| own().any(|own| own == *address)) {
            let (address, host) = (address.to_string(), other.name().to_string());
            return Err(ClusterError::HostAddressTaken { address, host });
        }
    }
    Ok(JoinKind::New)
}

fn parse_host_record(request: &AdmitRequest) -> Result<HostRecord, ApiError> {
    let mut checks = Validator::new("join request");
    let id = checks.ok_or_record("host_id", request.host_id.parse::<HostId>());
    let name = checks.ok_or_record("name", request.name.parse::<HostName>());
    let api = checks.ok_or_record("api_address", request.api_address.parse::<Address>());
    let cluster = checks.ok_or_record("cluster_address", request.cluster_address.parse::<Address>());
    checks.require(request.version.len() <= MAX_VERSION_BYTES, "version", || {
        "is too long".to_owned()
    });
    let (Some(id), Some(name), Some(api), Some(cluster)) = (id, name, api, cluster) else {
        checks.into_result(())?;
        return Err(ApiError::Internal(
            "a field is missing, but validation reported no error".to_owned(),
        ));
    };
    let record = HostRecord::new(id, name, vec![api])?.with_cluster_address(Some(cluster));
    let software = Software {
        version: request.version.clone(),
        feature_level: FeatureLevel(request.feature_level),
    };
    Ok(checks.into_result(record.with_witness(request.witness).with_software(software))?)
}

/// Whether the host has finished joining. It persists its membership before it becomes a voter, so it never needs to be
/// admitted again. A witness has no session that would show this, and may have lost its vote.
fn has_joined(status: &StatusResponse, host: &HostRecord) -> bool {
    let address = host.cluster_address().map(Address::as_str);
    let mut members = status.members.iter().filter(|member| member.voter || host.is_witness());
    members.any(|member| Some(member.address.as_str()) == address)
}

fn admit_response(place: &Member, status: StatusResponse) -> AdmitResponse {
    let authority = place.keys.active_ca();
    AdmitResponse {
        // The leader decides which of the later members vote.
        as_learner: status.members.iter().filter(|member| member.voter).count() >= MIN_VOTERS,
        cluster_id: status.cluster_id,
        members: status.members.into_iter().map(|member| member.address).collect(),
        ca_certificate: authority.certificate_pem().to_owned(),
        ca_key: authority.key_pem().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_core::view::{HostView, Stored};
    use plasmavmc_types::{BootId, Epoch, InstanceNonce, Session, SessionState};
    use uuid::Uuid;

    use super::*;

    fn record(id: u128, name: &str, address: &str) -> HostRecord {
        let at = |port: u16| format!("{address}:{port}").parse::<Address>().unwrap();
        let (id, name) = (HostId::from_uuid(Uuid::from_u128(id)), HostName::new(name).unwrap());
        let record = HostRecord::new(id, name, vec![at(50051)]).unwrap();
        record.with_cluster_address(Some(at(50052)))
    }

    /// Checks a host that joins beside alpha, which has started, and beta, which was admitted and has not.
    fn check(joining: &HostRecord, expected: Result<JoinKind, &str>) {
        let session = |state| Session {
            epoch: Epoch::FIRST,
            instance: InstanceNonce::from_uuid(Uuid::from_u128(1)),
            boot_id: BootId::from_uuid(Uuid::from_u128(1)),
            state,
        };
        for state in [SessionState::Open, SessionState::Fenced] {
            let mut view = ClusterView::default();
            let mut put = |record: HostRecord, session: Option<Session>| {
                let existing = HostView {
                    record: Some(Stored::new(record.clone(), 1)),
                    session: session.map(|session| Stored::new(session, 1)),
                    ..HostView::default()
                };
                view.hosts.insert(record.id(), existing);
            };
            put(record(1, "alpha", "10.0.0.1"), Some(session(state)));
            put(record(2, "beta", "10.0.0.2"), None);
            match (check_join(&view, joining), expected) {
                (Ok(entry), Ok(expected)) => assert_eq!(entry, expected, "{joining:?}"),
                (Err(error), Err(words)) => assert!(error.to_string().contains(words), "{error}"),
                (judged, expected) => panic!("{judged:?} instead of {expected:?} for {joining:?}"),
            }
        }
    }

    #[test]
    fn who_votes_has_joined_and_gets_no_keys_again() {
        let member = |address: &str, voter| chainfire::proto::Member {
            address: address.to_owned(),
            voter,
            ..Default::default()
        };
        let status = StatusResponse {
            members: vec![member("10.0.0.1:50052", true), member("10.0.0.2:50052", false)],
            ..Default::default()
        };
        assert!(has_joined(&status, &record(1, "alpha", "10.0.0.1")));
        assert!(!has_joined(&status, &record(2, "beta", "10.0.0.2")));
        assert!(has_joined(&status, &record(2, "beta", "10.0.0.2").with_witness(true)));
        assert!(!has_joined(&status, &record(3, "gamma", "10.0.0.3")));
    }

    #[test]
    fn a_host_that_joins_takes_nothing_from_one_that_is_there() {
        check(&record(3, "gamma", "10.0.0.3"), Ok(JoinKind::New));
        check(&record(2, "beta", "10.0.0.2"), Ok(JoinKind::Repeated));
        let taken = "host alpha (00000000-0000-0000-0000-000000000001), which is already in the cluster";
        check(&record(1, "alpha", "10.0.0.1"), Err(taken));
        check(&record(1, "alpha", "10.0.0.9"), Err(taken));
        check(&record(1, "gamma", "10.0.0.3"), Err(taken));
        check(
            &record(2, "beta", "10.0.0.3"),
            Err("remove it from the cluster as dead"),
        );
        check(&record(2, "beta", "10.0.0.2").with_witness(true), Err("host beta"));
        check(&record(3, "alpha", "10.0.0.3"), Err("host alpha already exists"));
        check(
            &record(3, "gamma", "10.0.0.1"),
            Err("10.0.0.1:50051 is already in use by host alpha"),
        );
    }
}
