//! Plans the text of a file, for clients that cannot read one themselves.
//!
//! Must never: read a file of the host, or read more than one text at a time.

use plasmavmc_envfile::plan::plan_text;
use plasmavmc_envfile::read::{ImageDefaults, ParsedEnvironment, ParsedFiles, parse_with_defaults};
use plasmavmc_envfile::source_map::SourceMap;
use plasmavmc_envfile::yaml::{SourceError, SourceLocation};
use plasmavmc_proto::api::{
    ApplyEnvironmentRequest, EnvironmentFilePlan, FileRemark, PlanEnvironmentFileRequest, PlanEnvironmentRequest,
    VmDefaults,
};
use plasmavmc_types::Role;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::effects::ApplyEffects;
use super::preview_plan;
use crate::backend::Backend;
use crate::blocking;
use crate::error::ApiError;
use crate::one_line::one_line;

const MAX_TEXT_BYTES: usize = 64 << 10;
const MAX_REMARKS: usize = 20;
const MAX_REMARK_LEN: usize = 1000;

pub async fn plan(
    backend: &Backend,
    role: Role,
    effects: &dyn ApplyEffects,
    image_defaults: impl Fn(&str) -> VmDefaults,
    request: PlanEnvironmentFileRequest,
) -> Result<EnvironmentFilePlan, ApiError> {
    if request.text.len() > MAX_TEXT_BYTES {
        let problem = format!("is longer than {} KiB: use the command line", MAX_TEXT_BYTES >> 10);
        return Err(ApiError::invalid_field("text", problem));
    }
    // The first reading only finds the images.
    let parsed = match read(backend, &request, ImageDefaults::new()).await? {
        Ok(first) => {
            let images = { first }.boot_images().into_iter();
            let defaults = images.map(|image| (image.clone(), image_defaults(&image))).collect();
            read(backend, &request, defaults).await?
        }
        failed => failed,
    };
    let parsed = match parsed {
        Ok(parsed) => parsed,
        Err(errors) => return Ok(refusal(errors.iter().map(remark_of))),
    };
    let options = request.options.unwrap_or_default();
    if let Err(problem) = parsed.check_use(options.prune) {
        return Ok(refusal([remark(None, &problem)]));
    }
    let request = PlanEnvironmentRequest {
        environment: Some(parsed.environment),
        ..options
    };
    Ok(match preview_plan(backend, role, effects, &request).await {
        Ok(plan) => EnvironmentFilePlan {
            mistakes: Vec::new(),
            warnings: parsed.warnings.iter().take(MAX_REMARKS).map(remark_of).collect(),
            diff: plan_text(&plan),
            apply: Some(ApplyEnvironmentRequest {
                plan: Some(request),
                digest: plan.digest.clone(),
            }),
            plan: Some(plan),
        },
        Err(error) => refusal(locate(error, &parsed.source_map)?),
    })
}

async fn read(
    backend: &Backend,
    request: &PlanEnvironmentFileRequest,
    defaults: ImageDefaults,
) -> Result<Result<ParsedEnvironment, Vec<SourceError>>, ApiError> {
    let (name, text) = (request.name.clone(), request.text.clone());
    let reading = blocking::run(&backend.account, Some(&backend.plan_queue), move || {
        let mut source = ParsedFiles::new(Some(name).filter(|name| !name.is_empty()));
        let no_file = |_: &str| Err("!file works only on the command line: paste its text here".to_owned());
        source.add_file("line".into(), &text, &no_file);
        parse_with_defaults(source, defaults)
    });
    reading.await
}

/// The lines that a refusal is about. An error that is not about the file is passed on.
fn locate(error: ApiError, source_map: &SourceMap) -> Result<Vec<FileRemark>, ApiError> {
    let status = Status::from(error.clone());
    let violations = status
        .get_details_bad_request()
        .into_iter()
        .flat_map(|it| it.field_violations);
    let mut found = Vec::from_iter(violations.map(|it| source_map.locate_violation(&it.field, &it.description)));
    found.sort();
    // The instances of a VM with `count` have identical errors.
    found.dedup();
    match status.code() {
        _ if !found.is_empty() => Ok(found.iter().map(|(at, text)| remark(at.as_ref(), text)).collect()),
        Code::InvalidArgument | Code::FailedPrecondition | Code::AlreadyExists | Code::NotFound => {
            Ok(vec![remark(None, &source_map.with_locations(status.message()))])
        }
        _ => Err(error),
    }
}

fn refusal(mistakes: impl IntoIterator<Item = FileRemark>) -> EnvironmentFilePlan {
    EnvironmentFilePlan {
        mistakes: mistakes.into_iter().take(MAX_REMARKS).collect(),
        ..EnvironmentFilePlan::default()
    }
}

fn remark_of(error: &SourceError) -> FileRemark {
    remark(Some(&error.at), format!("{} {}", error.field, error.problem).trim())
}

fn remark(at: Option<&SourceLocation>, text: &str) -> FileRemark {
    FileRemark {
        line: at.map_or(0, |at| at.line as u32),
        text: one_line(text, MAX_REMARK_LEN),
    }
}
