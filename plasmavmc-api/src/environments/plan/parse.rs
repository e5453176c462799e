//! Converts a request into the declaration that core plans.

use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::admission::{AdmissionError, NewVm};
use plasmavmc_core::environments::plan::{
    Declaration, DeclaredImage, DeclaredNetwork, DeclaredReference, DeclaredScript, DeclaredVm, PlannedUpdate,
    RequestConverter, VmRelation,
};
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{CreateVmRequest, PlanEnvironmentRequest, PullImageRequest};
use plasmavmc_types::{
    DesiredPower, ImageName, Network, Nic, ShortName, ValidationError, Validator, VmId, VmName, VmRef, VmSpec,
};
use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::error::ApiError;
use crate::images::ExpectedImage;
use crate::vms::create::{add_scope_label, parse_new_vm, request_spec};
use crate::vms::update::parse_update;
use crate::{devices, networks, pools};

const DEFAULT_SCRIPT_TRIES: u32 = 3;
const MAX_SCRIPT_TRIES: u32 = 100;
const DEFAULT_SCRIPT_TIMEOUT_S: u32 = 600;
const MAX_SCRIPT_TIMEOUT_S: u32 = 24 * 3600;

/// The declared objects, as requests of the API.
pub struct ApiRequests {
    pub images: Vec<PullImageRequest>,
    networks: Vec<api::Network>,
    pub vms: Vec<CreateVmRequest>,
}

impl ApiRequests {
    pub fn create_request(&self, index: usize, replaces: Option<&PlannedUpdate>) -> CreateVmRequest {
        let request = self.vms[index].clone();
        match replaces {
            Some(old) => keep_assigned_values(request, old),
            None => request,
        }
    }

    pub fn update_spec(&self, index: usize, old: &VmSpec) -> Result<api::VmSpec, ValidationError> {
        let mut spec = request_spec(&self.vms[index])?;
        if let (Some(new), Some(old)) = (&mut spec.cloud_init, &old.cloud_init)
            && new.ssh_keys.is_empty()
        {
            // They came from the cluster.
            new.ssh_keys = old.ssh_keys.iter().map(ToString::to_string).collect();
        }
        Ok(spec)
    }
}

impl RequestConverter for ApiRequests {
    fn new_vm_id(&self) -> VmId {
        VmId::from_uuid(Uuid::new_v4())
    }

    fn convert_network(&self, draft: &ClusterView, index: usize) -> Result<Network, ValidationError> {
        networks::parse(draft, self.networks[index].clone())
    }

    fn convert_new_vm(
        &self,
        draft: &ClusterView,
        index: usize,
        replaces: Option<&PlannedUpdate>,
    ) -> Result<NewVm, ValidationError> {
        parse_new_vm(draft, &self.create_request(index, replaces))
    }

    fn convert_updated_vm(&self, draft: &ClusterView, index: usize, old: &VmSpec) -> Result<VmSpec, AdmissionError> {
        let request = api::UpdateVmRequest {
            spec: Some(self.update_spec(index, old)?),
            ..Default::default()
        };
        parse_update(draft, old, &request)
    }
}

/// `expected` has an entry for each image. Mistakes in fields are returned in the checks.
pub fn parse(
    scope: &Scope,
    view: &ClusterView,
    name: ShortName,
    request: PlanEnvironmentRequest,
    expected: Vec<Result<ExpectedImage, ApiError>>,
) -> Result<(ApiRequests, Declaration, Validator), ApiError> {
    let api::DeclaredEnvironment {
        pools,
        devices,
        images,
        networks,
        vms,
        ..
    } = request.environment.unwrap_or_default();
    let visible = scope.redacted_view(view);
    let mut checks = Validator::new("environment");
    let (mut vms, scripts): (Vec<_>, Vec<_>) = vms
        .into_iter()
        .map(|it| (it.vm.unwrap_or_default(), it.scripts))
        .unzip();
    let names: Vec<String> = vms.iter().map(|vm| vm.name.clone()).collect();
    checks.require_unique(images.iter().map(|it| &it.name), |at| format!("images[{at}].name"));
    checks.require_unique(networks.iter().map(|it| &it.name), |at| format!("networks[{at}].name"));
    checks.require_unique(&names, |at| format!("vms[{at}].name"));
    let network = |network: &api::Network| DeclaredNetwork {
        name: network.name.clone(),
        has_subnet: !network.subnet.is_empty(),
    };
    let mut declaration = Declaration {
        name,
        pools: parse_named("pools", &pools, pools::parse, &mut checks),
        devices: parse_named("devices", &devices, devices::parse, &mut checks),
        images: parse_images(&visible, &images, expected, &mut checks)?,
        networks: networks.iter().map(network).collect(),
        vms: Vec::new(),
        prune: request.prune,
        delete_disks: request.delete_disks,
        restart: request.restart,
    };
    for (index, (vm, scripts)) in vms.iter_mut().zip(scripts).enumerate() {
        vm.wait = false;
        vm.request_id.clear();
        add_scope_label(scope, vm);
        let Some(name) = checks.ok_or_record(&format!("vms[{index}].name"), VmName::new(vm.name.as_str())) else {
            continue;
        };
        let references = normalize_references(&visible, vm, &names);
        let isos = vm.cdroms.iter().map(|drive| &drive.iso);
        let nics = vm.nics.iter().filter_map(|nic| match &nic.network {
            Some(api::nic::Network::Named(network)) => Some((network, &nic.address)),
            _ => None,
        });
        declaration.vms.push(DeclaredVm {
            index,
            name,
            references,
            images: vm.disks.iter().map(|disk| &disk.image).chain(isos).cloned().collect(),
            networks: nics.clone().map(|(network, _)| network.clone()).collect(),
            addresses: nics
                .filter_map(|(network, ip)| format!("{network}/{ip}").parse().ok())
                .collect(),
            exposed_ports: vm.exposed_ports.iter().map(|exposed| exposed.port).collect(),
            scripts: parse_scripts(index, vm, scripts, &mut checks),
            may_rebuild: request.rebuild.contains(&vm.name),
        });
    }
    Ok((ApiRequests { images, networks, vms }, declaration, checks))
}

/// The valid entries of a list, with their positions.
fn parse_named<M, N, T>(
    list: &str,
    entries: &[M],
    parse: fn(&M, &str, &mut Validator) -> Option<(N, T)>,
    checks: &mut Validator,
) -> Vec<(usize, N, T)> {
    let parsed = entries.iter().enumerate().filter_map(|(at, entry)| {
        let (name, value) = parse(entry, &format!("{list}[{at}]."), checks)?;
        Some((at, name, value))
    });
    parsed.collect()
}

fn parse_images(
    view: &ClusterView,
    requests: &[PullImageRequest],
    expected: Vec<Result<ExpectedImage, ApiError>>,
    checks: &mut Validator,
) -> Result<Vec<DeclaredImage>, ApiError> {
    let mut images = Vec::new();
    for ((index, request), expected) in requests.iter().cloned().enumerate().zip(expected) {
        let object = format!("images[{index}]");
        let Some(name) = checks.ok_or_record(&format!("{object}.name"), ImageName::new(request.name)) else {
            continue;
        };
        let mut image = DeclaredImage {
            index,
            name,
            url: request.url,
            sha256: request.sha256,
            user: request.user,
            placeholder: None,
        };
        match expected {
            Ok(expected) => image.placeholder = Some(expected.placeholder(image.name.clone(), image.url.clone())),
            Err(_) if image.pull_reason(view).is_none() => {}
            Err(ApiError::Invalid(invalid)) => AdmissionError::Invalid(invalid).collect_field_error(checks, &object)?,
            Err(ApiError::Field { invalid_field, problem }) => {
                checks.reject(format!("{object}.{invalid_field}"), problem)
            }
            Err(error) => return Err(error),
        }
        images.push(image);
    }
    Ok(images)
}

/// All fields in which a VM refers to others.
pub fn vm_references<'a>(
    depends_on: &'a mut [api::Dependency],
    affinity: &'a mut Option<api::Affinity>,
) -> impl Iterator<Item = (String, &'a mut String, VmRelation)> {
    let needed = depends_on.iter_mut().enumerate().map(|(at, needed)| {
        let relation = match needed.until() {
            api::DependencyReached::Running => VmRelation::StartsAfterRunning,
            _ => VmRelation::StartsAfterReady,
        };
        (format!("depends_on[{at}].vm"), &mut needed.vm, relation)
    });
    let lists = affinity.iter_mut().flat_map(|affinity| {
        [
            ("apart_from", &mut affinity.apart_from),
            ("together_with", &mut affinity.together_with),
            ("prefer_apart_from", &mut affinity.prefer_apart_from),
            ("prefer_together_with", &mut affinity.prefer_together_with),
        ]
    });
    needed.chain(lists.flat_map(|(list, vms)| {
        let vms = vms.iter_mut().enumerate();
        vms.map(move |(at, vm)| (format!("affinity.{list}[{at}]"), vm, VmRelation::Affinity))
    }))
}

/// Makes a request refer to declared VMs by name, and returns its references.
fn normalize_references(
    view: &ClusterView,
    request: &mut CreateVmRequest,
    declared: &[String],
) -> Vec<DeclaredReference> {
    let references = vm_references(&mut request.depends_on, &mut request.affinity).map(|(field, text, relation)| {
        let id = text.parse::<VmRef>().ok().and_then(|vm| view.find_vm(&vm));
        if let Some(name) = id.map(|id| view.vm_name(id)).filter(|name| declared.contains(name)) {
            *text = name;
        }
        let vm = text.clone();
        DeclaredReference { field, vm, relation }
    });
    references.collect()
}

fn parse_scripts(
    index: usize,
    vm: &CreateVmRequest,
    scripts: Vec<api::GuestScript>,
    checks: &mut Validator,
) -> Vec<DeclaredScript> {
    let field = |at: usize, part: &str| format!("vms[{index}].scripts[{at}].{part}");
    if vm.agent() == api::AgentPolicy::None && !scripts.is_empty() {
        checks.reject(
            field(0, "run"),
            "requires the guest agent, but the VM has `agent: none`",
        );
    }
    checks.require_unique(scripts.iter().map(|script| &script.name), |at| field(at, "name"));
    let or_default = |number, default| if number == 0 { default } else { number };
    let scripts = scripts.into_iter().enumerate().filter_map(|(at, script)| {
        let name = checks.ok_or_record(&field(at, "name"), ShortName::new(script.name))?;
        checks.require(!script.run.is_empty(), field(at, "run"), || "is required".to_owned());
        checks.require_range(field(at, "tries"), script.tries, 0..=MAX_SCRIPT_TRIES);
        checks.require_range(field(at, "timeout_s"), script.timeout_s, 0..=MAX_SCRIPT_TIMEOUT_S);
        let hash = Sha256::new().chain_update(&script.run).chain_update([0]);
        Some(DeclaredScript {
            name,
            sha256: hex::encode(hash.chain_update(&script.check).finalize()),
            run: script.run,
            check: script.check,
            tries: or_default(script.tries, DEFAULT_SCRIPT_TRIES),
            timeout_s: or_default(script.timeout_s, DEFAULT_SCRIPT_TIMEOUT_S),
        })
    });
    scripts.collect()
}

/// Makes the request of a rebuilt VM keep the values that the cluster had assigned.
fn keep_assigned_values(mut request: CreateVmRequest, update: &PlannedUpdate) -> CreateVmRequest {
    let (record, desired) = (&update.before.value, &update.spec);
    for nic in &mut request.nics {
        let is_same = |known: &&Nic| known.name.as_str() == nic.name;
        let previous = record.spec().nics.iter().find(is_same);
        let Some((previous, next)) = previous.zip(desired.nics.iter().find(is_same)) else {
            continue;
        };
        nic.mac = next.mac.to_string();
        if let Some(address) = next
            .address
            .filter(|_| previous.reserved_address() == next.reserved_address())
        {
            nic.address = address.to_string();
        }
    }
    request.vmid = record.number().get();
    request.powered_off = record.power() == DesiredPower::Off;
    if let (Some(cloud_init), Some(known)) = (&mut request.cloud_init, &desired.cloud_init) {
        cloud_init.user = known.user.to_string();
        cloud_init.ssh_keys = known.ssh_keys.iter().map(ToString::to_string).collect();
        cloud_init.password_hash = password_hash(desired);
    }
    request
}

/// The hash of the password, which is not shown.
pub fn password_hash(spec: &VmSpec) -> String {
    let hash = spec.cloud_init.as_ref().and_then(|known| known.password_hash.as_ref());
    hash.map(|hash| hash.reveal().to_owned()).unwrap_or_default()
}
