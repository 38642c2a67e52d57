//! Encodes and decodes the large messages and files.
//!
//! A generic call compiles the serde code of a type, and of every type in it, in the calling crate. These functions are
//! not generic, so the types that they share are compiled once.

use std::{fs, io};

use host::paths::JobPaths;
use serde_json::Value;

use crate::process::job::JobFile;
use crate::requests::previous_forms;
use crate::requests::request::{DaemonRequest, WIRE_NAMES};
use crate::requests::shim::ShimRequest;
use crate::wire::frame;

impl DaemonRequest {
    /// Encodes the request as a frame. The name `a/b` is sent as the variant `b` within the variant `a`.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let Variant { name, content } = Variant::of(host::json::to_value(self)?).expect("it is an enum");
        let nested = name
            .rsplit('/')
            .fold(content, |content, name| Some(Variant { name: name.to_owned(), content }.into_json()));
        frame::encode(&nested)
    }

    /// Decodes the body of a frame.
    pub fn decode(body: &[u8]) -> io::Result<Self> {
        let not_a_request = || io::Error::new(io::ErrorKind::InvalidData, "it is not a request");
        let mut request = Variant::of(frame::decode(body)?).ok_or_else(not_a_request)?;
        let nested =
            request.content.as_ref().and_then(Variant::name_of).map(|inner| format!("{}/{inner}", request.name));
        if let Some(name) = nested.filter(|name| [WIRE_NAMES, previous_forms::NAMES].concat().contains(&name.as_str()))
        {
            request = Variant { name, content: request.content.and_then(Variant::of).and_then(|inner| inner.content) };
        }
        let is_previous = previous_forms::NAMES.contains(&request.name.as_str());
        let flat = host::json::to_vec(&request.into_json())?;
        if is_previous { previous_forms::decode(&flat) } else { frame::decode(&flat) }
    }
}

/// A variant of an enum in JSON: `"name"`, or `{"name": content}`.
struct Variant {
    name: String,
    content: Option<Value>,
}

impl Variant {
    fn name_of(json: &Value) -> Option<&str> {
        json.as_str().or_else(|| json.as_object().filter(|it| it.len() == 1)?.keys().next().map(String::as_str))
    }

    fn of(mut json: Value) -> Option<Variant> {
        let name = Variant::name_of(&json)?.to_owned();
        Some(Variant { content: json.get_mut(&name).map(Value::take), name })
    }

    fn into_json(self) -> Value {
        match self.content {
            Some(content) => Value::Object([(self.name, content)].into_iter().collect()),
            None => Value::String(self.name),
        }
    }
}

impl JobFile {
    /// Reads the file from a job's directory.
    ///
    /// # Errors
    /// The file is missing or unreadable.
    pub fn read(job: &JobPaths) -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(job.spec())?)?)
    }
}

impl ShimRequest {
    /// Decodes the body of a frame.
    pub fn decode(body: &[u8]) -> io::Result<Self> {
        frame::decode(body)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{ImageRemoval, MigrationOptions, SocketPlacement, VolumeRequest};

    const ID: &str = "0123456789abcdef01234567";

    fn decode(json: &Value) -> io::Result<DaemonRequest> {
        DaemonRequest::decode(json.to_string().as_bytes())
    }

    #[test]
    fn requests_keep_their_wire_format() {
        let (job, prune) = (|| "web".to_owned(), Box::new(ImageRemoval::Prune { all: true }));
        for (request, json) in [
            (DaemonRequest::Status, json!("status")),
            (DaemonRequest::BackUp, json!("backup")),
            (DaemonRequest::Remove { job: job() }, json!({"remove": {"job": "web"}})),
            (DaemonRequest::ListLabels, json!({"placement": "labels"})),
            (DaemonRequest::Nat(None), json!({"gateways": {"nat": null}})),
            (DaemonRequest::CheckStore { repair: true }, json!({"addresses": {"check": {"repair": true}}})),
            (DaemonRequest::FilesProgress { job: ID.parse().unwrap() }, json!({"volumes": {"progress": {"job": ID}}})),
            (
                DaemonRequest::Volumes(VolumeRequest::List { volume: None }),
                json!({"volumes": {"list": {"volume": null}}}),
            ),
            (DaemonRequest::FindImage(job()), json!({"images": {"find": "web"}})),
            (
                DaemonRequest::RemoveImages(ImageRemoval::DryRun(prune)),
                json!({"images": {"dry_run": {"prune": {"all": true}}}}),
            ),
        ] {
            assert_eq!(serde_json::from_slice::<Value>(&request.encode().unwrap()[4..]).unwrap(), json);
            assert_eq!(decode(&json).unwrap(), request);
        }
    }

    #[test]
    fn the_forms_of_the_previous_release_are_decoded() {
        let options = MigrationOptions { sockets: SocketPlacement::Home, ..Default::default() };
        assert_eq!(
            decode(&json!({"move": {"job": "web", "node": "B", "sockets": "home"}})).unwrap(),
            DaemonRequest::Migrate { job: "web".into(), node: "B".into(), options }
        );
        let definition = crate::JobDefinition::new(crate::RunRequest::default());
        let request = json!(definition.request);
        for json in [
            json!({"run": request}),
            json!({"run_restricted": request}),
            json!({"run_with_storage": [request, definition.storage]}),
            json!({"run_with_network": [request, definition.storage, definition.network]}),
            json!({"placement": {"run": definition}}),
        ] {
            assert_eq!(decode(&json).unwrap(), DaemonRequest::Run(Box::new(definition.clone())));
        }
    }

    #[test]
    fn an_error_names_the_malformed_field() {
        let error = decode(&json!({"addresses": {"reserve": {"name": "web"}}})).unwrap_err();
        assert!(error.to_string().contains("missing field `addresses`"), "{error}");
        assert_eq!(decode(&json!([1])).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
