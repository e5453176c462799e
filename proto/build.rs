//! Compiles `proto/plasmavmc/*.proto` without protoc, keeps the descriptors for reflection, and writes for each service a
//! function that adds it to what a port serves. It also lists the REST routes.

use std::path::{Path, PathBuf};

use prost::Message;
use prost_build::{Config, Service, ServiceGenerator};
use protox::prost_reflect::DescriptorPool;

const PROTO_FILES: [&str; 20] = [
    "plasmavmc/spec.proto",
    "plasmavmc/vm.proto",
    "plasmavmc/operation.proto",
    "plasmavmc/host.proto",
    "plasmavmc/network.proto",
    "plasmavmc/image.proto",
    "plasmavmc/volume.proto",
    "plasmavmc/pool.proto",
    "plasmavmc/device.proto",
    "plasmavmc/cluster.proto",
    "plasmavmc/event.proto",
    "plasmavmc/user.proto",
    "plasmavmc/alert.proto",
    "plasmavmc/certificate.proto",
    "plasmavmc/backup.proto",
    "plasmavmc/guest.proto",
    "plasmavmc/upgrade.proto",
    "plasmavmc/node.proto",
    "plasmavmc/agent.proto",
    "plasmavmc/environment.proto",
];
const OPTION_FILES: [&str; 2] = ["google/api/annotations.proto", "google/protobuf/descriptor.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    for file in PROTO_FILES {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }
    let mut compiler = protox::Compiler::new([&root])?;
    compiler
        .include_source_info(true)
        .include_imports(true)
        .open_files(PROTO_FILES)?;
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(
        Path::new(&out).join("routes.rs"),
        route_table(&compiler.descriptor_pool())?,
    )?;
    // The routes are in their table now. Reflection and the web page need not load the definitions of options.
    let mut descriptors = compiler.file_descriptor_set();
    descriptors.file.retain(|file| !OPTION_FILES.contains(&file.name()));
    for file in &mut descriptors.file {
        file.dependency.retain(|name| !OPTION_FILES.contains(&name.as_str()));
        let methods = file.service.iter_mut().flat_map(|service| &mut service.method);
        methods.for_each(|method| method.options = None);
    }
    std::fs::write(Path::new(&out).join("descriptors.bin"), descriptors.encode_to_vec())?;
    // Sorted maps make the encoding of a request deterministic. No transport: its `connect` function would collide with
    // our RPC of that name.
    let services = tonic_prost_build::configure()
        .build_transport(false)
        .service_generator();
    let messages = descriptors.file.iter().flat_map(|file| &file.message_type);
    let idempotent = messages.filter(|message| message.field.iter().any(|field| field.name() == "request_id"));
    let idempotent = idempotent.map(|message| message.name().to_owned()).collect();
    let mut config = Config::new();
    config
        .btree_map(["."])
        .service_generator(Box::new(RouteGenerator { services, idempotent }));
    config.compile_fds(descriptors)?;
    Ok(())
}

/// The options `google.api.http`, as a slice of `HttpRule`.
fn route_table(pool: &DescriptorPool) -> Result<String, &'static str> {
    let option = pool
        .get_extension_by_name("google.api.http")
        .ok_or("no route is declared")?;
    let mut table = String::new();
    for service in pool.services() {
        for method in service.methods() {
            let options = method.options();
            let rule = options.get_extension(&option);
            let rule = rule.as_message().ok_or("a route is no message")?;
            let text = |name: &str| {
                rule.get_field_by_name(name)
                    .and_then(|value| Some(value.as_str()?.to_owned()))
            };
            let [body, response_body] = ["body", "response_body"].map(|name| text(name).unwrap_or_default());
            for verb in ["get", "put", "post", "delete", "patch"] {
                let Some(path) = text(verb).filter(|path| !path.is_empty()) else {
                    continue;
                };
                let (service, method, verb) = (service.full_name(), method.name(), verb.to_uppercase());
                table += &format!("HttpRule {{ service: {service:?}, method: {method:?}, verb: {verb:?}, ");
                table += &format!("path: {path:?}, body: {body:?}, response_body: {response_body:?} }},\n");
            }
        }
    }
    Ok(format!("&[{table}]"))
}

/// Adds a function `add_NAME` to what tonic writes for a service. It takes any implementation as a trait object, whose
/// streams are boxed. So tonic's generic code for every method is compiled once, in this crate, and not again whenever
/// the implementation changes.
struct RouteGenerator {
    services: Box<dyn ServiceGenerator>,
    /// The messages that have a request ID.
    idempotent: Vec<String>,
}

/// These methods share their request type with another method, which is the one that the type stands for.
const SECONDARY_METHODS: [&str; 2] = ["InstallPackage", "PreviewVmUpdate"];

impl RouteGenerator {
    /// Implements `UnaryCall` or `StreamingCall` for the requests of a service.
    fn generate_calls(&self, service: &Service, code: &mut String) {
        for method in &service.methods {
            let (name, input, output) = (&method.proto_name, &method.input_type, &method.output_type);
            if method.client_streaming || SECONDARY_METHODS.contains(&name.as_str()) {
                continue;
            }
            let path = format!("/{}.{}/{name}", service.package, service.proto_name);
            let (call, response) = match method.server_streaming {
                true => ("StreamingCall", "Item"),
                false => ("UnaryCall", "Answer"),
            };
            *code += &format!("impl crate::{call} for {input} {{");
            *code += &format!("type {response} = {output}; const PATH: &'static str = {path:?};");
            if !method.server_streaming && self.idempotent.contains(input) {
                *code += "fn request_id(&self) -> Option<&str> { Some(&self.request_id) }";
            }
            *code += "}\n";
        }
    }
}

impl ServiceGenerator for RouteGenerator {
    fn generate(&mut self, service: Service, code: &mut String) {
        self.services.generate(service.clone(), code);
        if service.package == "plasmavmc" {
            self.generate_calls(&service, code);
        }
        let name = &service.name;
        let mut snake_name = String::new();
        for letter in name.chars() {
            if letter.is_uppercase() && !snake_name.is_empty() {
                snake_name.push('_');
            }
            snake_name.push(letter.to_ascii_lowercase());
        }
        let (mut streams, mut items) = (String::new(), String::new());
        for method in &service.methods {
            let call = &method.name;
            let (mut input, mut output) = (method.input_type.clone(), method.output_type.clone());
            if method.client_streaming {
                input = format!("tonic::Streaming<{input}>");
            }
            if method.server_streaming {
                output = format!("tonic::codegen::BoxStream<{output}>");
                let stream = format!("{}Stream = {output}", method.proto_name);
                streams += &format!("{stream}, ");
                items += &format!("type {stream};\n");
            }
            items += &format!(
                "async fn {call}(&self, request: tonic::Request<{input}>)
                    -> ::core::result::Result<tonic::Response<{output}>, tonic::Status> {{
                    (**self).{call}(request).await
                }}\n"
            );
        }
        let service_trait = format!("{snake_name}_server::{name}");
        let shared = format!("::std::sync::Arc<dyn {service_trait}<{streams}>>");
        *code += &format!(
            "#[tonic::async_trait]
            impl {service_trait} for {shared} {{
                {items}
            }}

            /// Adds `{name}` to what is served. It refuses larger requests.
            pub fn add_{snake_name}(
                routes: tonic::service::Routes,
                service: {shared},
                largest_request: usize,
            ) -> tonic::service::Routes {{
                let server = {snake_name}_server::{name}Server::new(service);
                routes.add_service(server.max_decoding_message_size(largest_request))
            }}\n"
        );
    }
}
