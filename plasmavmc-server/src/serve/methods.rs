//! Every method of the client port, in one table: what reflection shows, what is answered, and what is counted.
//!
//! Must never: list a method that writes to the store. A client that changes records without the API breaks what the
//! servers promise each other; this port only reads the store.

use std::collections::HashMap;

use plasmavmc_types::Role;
use prost::Message;
use prost_types::{FileDescriptorSet, ServiceDescriptorProto};
use tonic_reflection::server::{Builder, Error};

use super::access::{RequiredAccess, required_access};
use super::audit::{TargetField, target_fields};
use super::gate::shapes::{ShapeId, Shapes};

const STORE_SERVICE: &str = "chainfire.Kv";
/// The methods of the store's service that only read.
const STORE_READ_METHODS: [&str; 3] = ["Get", "Range", "Watch"];

/// The methods of some services.
#[derive(Debug)]
pub struct MethodTable {
    descriptors: FileDescriptorSet,
    services: Vec<String>,
    by_path: HashMap<String, MethodInfo>,
    shapes: Shapes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MethodInfo {
    /// Whether the client may send a stream of messages.
    pub client_streaming: bool,
    /// Whether the server may answer with one.
    pub server_streaming: bool,
    pub access: RequiredAccess,
    /// The request field that names the audit target.
    pub target_field: TargetField,
    /// The type of its requests.
    pub input: ShapeId,
}

impl MethodTable {
    /// The methods of these services, and of reflection itself.
    pub fn for_services(services: &[&str]) -> Result<Self, Error> {
        let mut descriptors = FileDescriptorSet::default();
        for encoded in [
            plasmavmc_proto::DESCRIPTORS,
            chainfire::proto::DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            // The details of errors: with them, grpcurl shows reasons instead of bytes.
            tonic_types::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ] {
            descriptors.file.extend(FileDescriptorSet::decode(encoded)?.file);
        }
        let objects = target_fields(&descriptors);
        let shapes = Shapes::new(&descriptors);
        let mut by_path = HashMap::new();
        for file in &mut descriptors.file {
            let package = file.package().to_owned();
            let name_of = |service: &ServiceDescriptorProto| format!("{package}.{}", service.name());
            file.service.retain(|service| {
                let name = name_of(service);
                services.contains(&name.as_str()) || name.starts_with("grpc.reflection.")
            });
            for service in &mut file.service {
                let name = name_of(service);
                service
                    .method
                    .retain(|method| name != STORE_SERVICE || STORE_READ_METHODS.contains(&method.name()));
                for method in &service.method {
                    let unknown = || Error::InvalidFileDescriptorSet(format!("{} is missing", method.input_type()));
                    let info = MethodInfo {
                        client_streaming: method.client_streaming(),
                        server_streaming: method.server_streaming(),
                        access: required_access(&name, method.name()).unwrap_or(RequiredAccess::Role(Role::Admin)),
                        target_field: objects.get(method.input_type()).copied().unwrap_or(TargetField::Absent),
                        input: shapes.find(method.input_type()).ok_or_else(unknown)?,
                    };
                    by_path.insert(format!("/{name}/{}", method.name()), info);
                }
            }
        }
        Ok(Self {
            descriptors,
            services: services.iter().map(|name| (*name).to_owned()).collect(),
            by_path,
            shapes,
        })
    }

    pub fn find(&self, path: &str) -> Option<MethodInfo> {
        self.by_path.get(path).copied()
    }

    pub fn shapes(&self) -> &Shapes {
        &self.shapes
    }

    #[cfg(test)]
    pub fn all(&self) -> impl Iterator<Item = (&str, MethodInfo)> {
        self.by_path.iter().map(|(path, method)| (path.as_str(), *method))
    }

    /// The reflection service, for these methods only.
    pub fn reflection_builder(&self) -> Builder<'static> {
        let builder = Builder::configure().register_file_descriptor_set(self.descriptors.clone());
        self.services.iter().fold(builder, Builder::with_service_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_is_only_read() {
        let methods = MethodTable::for_services(&[STORE_SERVICE, "plasmavmc.VmService"]).unwrap();
        let is_served = |path: &str| methods.find(path).is_some();
        for path in ["/chainfire.Kv/Get", "/chainfire.Kv/Range", "/chainfire.Kv/Watch"] {
            assert!(is_served(path), "{path}");
        }
        for path in [
            "/chainfire.Kv/Put",
            "/chainfire.Kv/Delete",
            "/chainfire.Kv/Txn",
            "/chainfire.Cluster/MemberRemove",
            "/plasmavmc.node.Node/Console",
            "/plasmavmc.HostService/DrainHost",
        ] {
            assert!(!is_served(path), "{path}");
        }
        let takes_stream = |path: &str| methods.find(path).unwrap().client_streaming;
        assert!(takes_stream("/plasmavmc.VmService/Console"));
        assert!(!takes_stream("/plasmavmc.VmService/WatchVms"));
    }
}
