//! The layer as a utoipa modifier, which documents its header and rejections in OpenAPI.

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use http::{HeaderName, Method, Response as HttpResponse, StatusCode, header};
use serde_json::Value;
use utoipa::{
    Modify,
    openapi::{
        Components, Content, Header, Object, ObjectBuilder, OpenApi, PathItem, Ref, RefOr, Required, Response, Schema,
        Type,
        example::ExampleBuilder,
        path::{Operation, Parameter, ParameterBuilder, ParameterIn},
    },
};

use crate::{
    layer::{
        IdempotencyLayer,
        config::{rules::Rules, shared::Shared},
        outcome::Outcome,
    },
    reject::Rejection,
    response::REPLAYED,
    run::OnOutage,
};

/// The name of the schema for our problem documents.
const PROBLEM: &str = "IdempotencyProblem";

const PROBLEM_TYPE: &str = "application/problem+json";

/// The start of the description of our responses. It marks an operation that is already documented.
const MARK: &str = "Idempotency:\n";

/// Adds the layer to an OpenAPI document. Each guarded operation, by default each POST and PATCH, gets:
///
/// * The header that carries the key, with its syntax, and whether it is required.
/// * Each rejection that the layer can send, with an example. The examples match what clients receive, because your
///   [`rejection_response`](Self::rejection_response) function is applied to them.
/// * The header `Idempotent-Replayed` on the operation's own responses.
///
/// Existing content is preserved, and missing parts are added, even if an operation already describes the same status.
/// A response that refers to a component of this document is copied before it is extended. A response that refers to
/// another document is not changed. If the document already has a schema named `IdempotencyProblem`, that schema is
/// used. Calling `modify` twice is harmless, because each operation is documented only once.
///
/// In OpenAPI, an explicit status overrides `4XX`, `5XX` and `default`. So each status that the layer adds also gets
/// the media types and schemas of your range or default. Your headers, your own schema for `application/problem+json`
/// and the content of another document are not copied, so list a status explicitly if it needs those. If a preset's
/// rejections have your media type, they get your schema only if you have also set `rejection_response`.
///
/// An OpenAPI document does not show which router serves an operation. If the layer guards only some routers, modify
/// the documents of those routers before you merge or nest them.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use tower_idempotency::{IdempotencyLayer, MemoryStore};
/// use utoipa::{
///     Modify,
///     openapi::{HttpMethod, Info, OpenApi, PathItem, PathsBuilder, path::Operation},
/// };
///
/// // With the macros of utoipa: `let mut api = ApiDoc::openapi();`
/// let paths = PathsBuilder::new()
///     .path("/v1/charges", PathItem::new(HttpMethod::Post, Operation::new()));
/// let mut api = OpenApi::new(Info::new("Payments", "1"), paths);
///
/// IdempotencyLayer::new(MemoryStore::new()).require_key().modify(&mut api);
///
/// let charges = api.paths.get_path_operation("/v1/charges", HttpMethod::Post).unwrap();
/// assert!(charges.responses.responses.contains_key("409"));
/// # }
/// ```
impl<S> Modify for IdempotencyLayer<S> {
    fn modify(&self, api: &mut OpenApi) {
        let rules = &self.shared.rules;
        let rejections = rejections(&self.shared);
        let mut components = api.components.take().unwrap_or_default();
        let mut documented = false;
        for item in api.paths.paths.values_mut() {
            let common = item.parameters.clone().unwrap_or_default();
            for method in &rules.methods {
                let Some(operation) = operation(item, method) else { continue };
                let is_ours =
                    |response: &RefOr<Response>| matches!(response, RefOr::T(own) if own.description.contains(MARK));
                if operation.responses.responses.values().any(is_ours) {
                    continue;
                }
                documented = true;
                let parameters = operation.parameters.get_or_insert_default();
                if rules.is_key_in_header()
                    && !common.iter().chain(&*parameters).any(|other| carries_key(other, rules, &components))
                {
                    parameters.push(RefOr::T(parameter(&self.shared)));
                }
                mark_replays(operation, rules, &components);
                add_rejections(operation, &rejections, rules, &components);
            }
        }
        let has_problems = rejections.values().any(|rejection| rejection.content.contains_key(PROBLEM_TYPE));
        if documented && has_problems {
            components.schemas.entry(PROBLEM.to_owned()).or_insert_with(problem);
        }
        if components != Components::default() {
            api.components = Some(components);
        }
    }
}

/// Returns the operation for a method, if the path has one.
fn operation<'a>(item: &'a mut PathItem, method: &Method) -> Option<&'a mut Operation> {
    match method.as_str() {
        "GET" => item.get.as_mut(),
        "PUT" => item.put.as_mut(),
        "POST" => item.post.as_mut(),
        "DELETE" => item.delete.as_mut(),
        "OPTIONS" => item.options.as_mut(),
        "HEAD" => item.head.as_mut(),
        "PATCH" => item.patch.as_mut(),
        "TRACE" => item.trace.as_mut(),
        "QUERY" => item.query.as_mut(),
        other => item.additional_operations.get_mut(other),
    }
}

/// Describes the header that carries the key, or the first one if there are several. There is no example, because a
/// form would fill it in and send the same key every time.
fn parameter(shared: &Shared) -> Parameter {
    let rules = &shared.rules;
    let kept = match shared.engine.policy.retention.as_secs() / 3600 {
        hours @ 1..10_000 => format!(" for {hours} hours"),
        _ => String::new(),
    };
    let description = format!(
        "Makes the request safe to retry. Send a unique key, such as a UUID, with each new request, and the same key \
         with every retry. The request is executed once, and retries get the first response{kept}."
    );
    let syntax = rules.key_syntax;
    let text = if syntax.uuid_only { "[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}" } else { ".+" };
    let (pattern, quotes) = if syntax.quoted_only {
        (Some(format!("^\"{text}\"$")), 2)
    } else {
        (syntax.uuid_only.then(|| format!("^({text}|\"{text}\")$")), 0)
    };
    let key =
        ObjectBuilder::new().schema_type(Type::String).max_length(Some(syntax.max_length + quotes)).pattern(pattern);
    ParameterBuilder::new()
        .name(title_case(&rules.key_headers[0]))
        .parameter_in(ParameterIn::Header)
        .required(if rules.require_key { Required::True } else { Required::False })
        .description(Some(description))
        .schema(Some(key))
        .build()
}

/// Returns whether a parameter is a header for the key. It may be a reference.
fn carries_key(parameter: &RefOr<Parameter>, rules: &Rules, components: &Components) -> bool {
    resolved(parameter, &components.parameters).is_some_and(|parameter| {
        parameter.parameter_in == ParameterIn::Header
            && rules.key_headers.iter().any(|name| parameter.name.eq_ignore_ascii_case(name.as_str()))
    })
}

/// Documents the header that marks a replay on the operation's own responses.
fn mark_replays(operation: &mut Operation, rules: &Rules, components: &Components) {
    let mut marker = Header::new(Object::with_type(Type::String));
    marker.description = Some("`true` if this response was replayed and the request was not executed again".to_owned());
    for (status, response) in &mut operation.responses.responses {
        if may_be_replayed(status, rules)
            && let Some(mut own) = resolved(response, &components.responses).cloned()
        {
            add_header(&mut own, title_case(&REPLAYED), &marker);
            *response = RefOr::T(own);
        }
    }
}

/// Returns whether a response with this status can be stored and replayed. A range such as `2XX` always can. So can any
/// status if the user has set a function for outcomes, because it looks at more than the status.
fn may_be_replayed(status: &str, rules: &Rules) -> bool {
    let (Ok(status), None) = (status.parse::<StatusCode>(), &rules.outcome) else { return true };
    let mut response = HttpResponse::new(());
    *response.status_mut() = status;
    Outcome::of(&response.into_parts().0) == Outcome::Done && rules.protocol.final_statuses.contains(status)
}

/// Creates the layer's own responses by status, exactly as clients get them.
fn rejections(shared: &Shared) -> BTreeMap<String, Response> {
    let rules = &shared.rules;
    let mut rejections = BTreeMap::<_, Response>::new();
    for rejection in Rejection::examples(rules.request_limit) {
        if may_happen(&rejection, shared) {
            let response = shared.rejection_response(&rejection, Default::default(), Default::default());
            let documented = rejections.entry(response.status().as_str().to_owned()).or_default();
            describe(documented, &response, &rejection);
        }
    }
    rejections
}

fn describe(documented: &mut Response, response: &HttpResponse<Bytes>, rejection: &Rejection) {
    if documented.description.is_empty() {
        documented.description.push_str(MARK);
    }
    documented.description.push_str(&format!("\n* {rejection}"));
    // OpenAPI ignores `Content-Type` here, because the media type is part of the content.
    for (name, value) in response.headers().iter().filter(|(name, _)| **name != header::CONTENT_TYPE) {
        let is_number = value.to_str().is_ok_and(|value| value.parse::<u64>().is_ok());
        let kind = if is_number { Type::Integer } else { Type::String };
        add_header(documented, title_case(name), &Header::new(Object::with_type(kind)));
    }
    let media_type = response.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let Some(media_type) = media_type.filter(|_| !response.body().is_empty()) else { return };
    let content = documented.content.entry(media_type.to_owned()).or_insert_with(|| {
        let is_problem = media_type == PROBLEM_TYPE;
        RefOr::T(Content::new(is_problem.then(|| Ref::from_schema_name(PROBLEM))))
    });
    if let (RefOr::T(content), Ok(value)) = (content, serde_json::from_slice::<Value>(response.body())) {
        let example = ExampleBuilder::new().summary(rejection.title()).value(Some(value)).build();
        content.examples.insert(rejection.name().to_owned(), RefOr::T(example));
    }
}

/// Describes a problem document (RFC 9457).
fn problem() -> RefOr<Schema> {
    let members =
        [("type", Type::String), ("title", Type::String), ("status", Type::Integer), ("detail", Type::String)];
    let problem = ObjectBuilder::new().schema_type(Type::Object);
    let with = |problem: ObjectBuilder, (name, kind)| problem.property(name, Object::with_type(kind));
    RefOr::T(members.into_iter().fold(problem, with).into())
}

/// Returns whether a rejection can occur with this configuration.
fn may_happen(rejection: &Rejection, shared: &Shared) -> bool {
    let rules = &shared.rules;
    let engine = &shared.engine;
    let is_delivery = rules.protocol.deliveries.is_some();
    match rejection {
        Rejection::KeyMissing => rules.require_key,
        Rejection::BadSignature => is_delivery,
        Rejection::NotReplayable { .. } | Rejection::Mismatch | Rejection::UnknownCaller if is_delivery => false,
        // Only the application knows its statuses.
        Rejection::Custom { .. } => false,
        Rejection::UnknownCaller => rules.scope.is_some(),
        Rejection::OutcomeUnknown => !engine.policy.retries.reruns(),
        Rejection::StoreFull => engine.policy.outage == OnOutage::Refuse,
        Rejection::TooManyRuns => engine.policy.max_runs.is_some(),
        Rejection::TimedOut => engine.policy.run_timeout.is_some(),
        // Any handler may use steps or receipts.
        Rejection::NotCommitted => true,
        Rejection::KeyMalformed(_)
        | Rejection::BodyTooLarge { .. }
        | Rejection::StoreRejected
        | Rejection::BodyIncomplete
        | Rejection::Mismatch
        | Rejection::InFlight
        | Rejection::NotReplayable { .. }
        // This can happen even when failing open: if the store has reported another run and then fails, the request
        // must not run concurrently with that run.
        | Rejection::StoreUnavailable
        | Rejection::RecordDamaged => true,
    }
}

/// Adds the layer's own responses to those that the operation already documents.
fn add_rejections(
    operation: &mut Operation,
    rejections: &BTreeMap<String, Response>,
    rules: &Rules,
    components: &Components,
) {
    for (status, rejection) in rejections {
        let Some(own) = operation.responses.responses.get(status) else {
            let mut added = rejection.clone();
            // An explicit status overrides its range and `default`, which describe the application's own errors.
            if let Some(general) = general_response(operation, status, components) {
                add_content(&mut added, general);
                // A preset's own format does not follow the application's schema.
                if rules.rejection_response.is_some() {
                    add_schemas(&mut added, general);
                }
            }
            operation.responses.responses.insert(status.clone(), RefOr::T(added));
            continue;
        };
        // A response in another document cannot be changed.
        let Some(mut own) = resolved(own, &components.responses).cloned() else { continue };
        own.description = format!("{}\n\n{}", own.description, rejection.description);
        for (name, header) in &rejection.headers {
            if let RefOr::T(header) = header {
                add_header(&mut own, name.clone(), header);
            }
        }
        add_content(&mut own, rejection);
        operation.responses.responses.insert(status.clone(), RefOr::T(own));
    }
}

/// Returns the response that describes a status which the operation does not list: that of its range, or the default.
fn general_response<'a>(operation: &'a Operation, status: &str, components: &'a Components) -> Option<&'a Response> {
    let responses = &operation.responses.responses;
    let range = format!("{}XX", &status[..1]);
    resolved(responses.get(&range).or_else(|| responses.get("default"))?, &components.responses)
}

/// Adds the media types of another response, except those that this response already has.
fn add_content(response: &mut Response, other: &Response) {
    for (media_type, content) in &other.content {
        response.content.entry(media_type.clone()).or_insert_with(|| content.clone());
    }
}

/// Fills in missing schemas from another response. The layer knows none for the bodies of `rejection_response`.
fn add_schemas(response: &mut Response, other: &Response) {
    for (media_type, content) in &mut response.content {
        if let (RefOr::T(own), Some(RefOr::T(other))) = (content, other.content.get(media_type)) {
            own.schema = own.schema.take().or_else(|| other.schema.clone());
        }
    }
}

/// Adds a header, unless the response already has one with this name, ignoring case.
fn add_header(own: &mut Response, name: String, header: &Header) {
    if !own.headers.keys().any(|other| other.eq_ignore_ascii_case(&name)) {
        own.headers.insert(name, RefOr::T(header.clone()));
    }
}

/// Follows references to components. Returns `None` if they lead to another document, to nothing, or around a loop.
fn resolved<'a, T>(mut item: &'a RefOr<T>, components: &'a BTreeMap<String, RefOr<T>>) -> Option<&'a T> {
    for _ in 0..=components.len() {
        let reference = match item {
            RefOr::T(item) => return Some(item),
            RefOr::Ref(reference) => reference.ref_location.strip_prefix("#/components/")?,
        };
        item = components.get(reference.split_once('/')?.1)?;
    }
    None
}

/// Writes a header name in its usual form, such as `Idempotency-Key`.
fn title_case(name: &HeaderName) -> String {
    let mut before = '-';
    let capital = |letter| if mem::replace(&mut before, letter) == '-' { letter.to_ascii_uppercase() } else { letter };
    name.as_str().chars().map(capital).collect()
}

#[cfg(all(test, feature = "memory"))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::store::memory::MemoryStore;

    #[test]
    fn what_is_said_by_reference_goes_on_to_hold() {
        let before = json!({
            "openapi": "3.1.0",
            "info": { "title": "Payments", "version": "1" },
            "paths": { "/pay": { "post": {
                "parameters": [{ "$ref": "#/components/parameters/Key" }],
                "responses": {
                    "201": { "$ref": "#/components/responses/Charged" },
                    "409": { "description": "Refused", "content": { "application/problem+json": {
                        "schema": { "$ref": "#/components/schemas/Problem" }, "example": { "type": "about:blank" }
                    } } },
                    "503": { "$ref": "https://shop.example/responses.json#/Busy" },
                },
            } } },
            "components": {
                "parameters": { "Key": { "name": "IDEMPOTENCY-KEY", "in": "header", "required": false } },
                "responses": { "Charged": { "description": "Charged" } },
                "schemas": { "Problem": { "type": "object" } },
            },
        });
        let mut api: OpenApi = serde_json::from_value(before.clone()).unwrap();
        IdempotencyLayer::new(MemoryStore::new()).modify(&mut api);
        let after: Value = serde_json::to_value(api).unwrap();

        let pay = &before["paths"]["/pay"]["post"];
        let paid = &after["paths"]["/pay"]["post"];
        assert_eq!(paid["parameters"], pay["parameters"], "the header is there, in another case");
        assert_eq!(paid["responses"]["201"]["description"], "Charged");
        assert!(paid["responses"]["201"]["headers"]["Idempotent-Replayed"].is_object());
        assert_eq!(after["components"]["responses"], before["components"]["responses"], "others may refer to it");
        assert_eq!(paid["responses"]["503"], pay["responses"]["503"], "what is elsewhere stays there");
        let in_flight = &paid["responses"]["409"];
        assert!(in_flight["description"].as_str().unwrap().starts_with("Refused\n"), "{in_flight}");
        assert_eq!(in_flight["content"], pay["responses"]["409"]["content"], "what is said already stays");
    }
}
