//! OpenAPI 3.1: adds the responses and headers that all operations share.

use axum::Router;
use axum::http::StatusCode;
use utoipa::openapi::path::{Operation, Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{
    Content, Header, HeaderBuilder, Object, OpenApi, Ref, RefOr, Response, Type,
};
use utoipa::{PartialSchema, ToSchema};
use utoipa_swagger_ui::{Config, SwaggerUi};

use crate::http::problem::Body;

const BEARER: &str = "bearer";

/// Serves `/openapi.json`, and a self-contained Swagger UI at `/docs`.
pub(crate) fn documentation(mut api: OpenApi, needs_token: bool) -> Router {
    operations(&mut api).for_each(add_common_fields);
    let components = api.components.get_or_insert_default();
    if needs_token {
        components.add_security_scheme(
            BEARER,
            SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)),
        );
        api.security = Some(vec![bearer_token()]);
    }
    components
        .schemas
        .insert(Body::name().into_owned(), Body::schema());
    for (status, description) in COMMON_ERRORS.into_iter().chain(BODY_ERRORS) {
        let mut problem = Response::new(description);
        complete(status.as_str(), &mut problem);
        components.responses.insert(name(status), problem.into());
    }
    // Without this setting, Swagger UI calls a validator on the internet.
    let page = SwaggerUi::new("/docs").config(Config::default().validator_url("none"));
    page.url("/openapi.json", api).into()
}

/// Says that each operation of `api` may be called without a token.
///
/// In OpenAPI, a request must meet one of the operation's requirements, and the empty requirement
/// `{}` asks for nothing. The token stays in the list too, or Swagger UI would not send it.
pub(crate) fn mark_public(api: &mut OpenApi, needs_token: bool) {
    let nothing = SecurityRequirement::default();
    for operation in operations(api) {
        let requirements = operation
            .security
            .get_or_insert_with(|| Vec::from_iter(needs_token.then(bearer_token)));
        if !requirements.contains(&nothing) {
            requirements.insert(0, nothing.clone());
        }
    }
}

fn bearer_token() -> SecurityRequirement {
    SecurityRequirement::new(BEARER, [""; 0])
}

const COMMON_ERRORS: [(StatusCode, &str); 4] = [
    (
        StatusCode::UNAUTHORIZED,
        "The bearer token is missing or invalid.",
    ),
    (
        StatusCode::BAD_REQUEST,
        "The request is malformed, repeats a parameter, or has one that is not described.",
    ),
    (
        StatusCode::INTERNAL_SERVER_ERROR,
        "The service failed. Its log has the cause under the request's id.",
    ),
    (
        StatusCode::SERVICE_UNAVAILABLE,
        "The service cannot respond now. A change may have committed all the same, so retry only a \
         request that is safe to repeat.",
    ),
];

const BODY_ERRORS: [(StatusCode, &str); 4] = [
    (
        StatusCode::REQUEST_TIMEOUT,
        "The body did not arrive within 10 seconds.",
    ),
    (
        StatusCode::PAYLOAD_TOO_LARGE,
        "The body is larger than 64 KiB.",
    ),
    (
        StatusCode::UNSUPPORTED_MEDIA_TYPE,
        "The body is not plain JSON in UTF-8.",
    ),
    (
        StatusCode::UNPROCESSABLE_ENTITY,
        "The request is well-formed and not valid. `errors` names each invalid field.",
    ),
];

fn operations(api: &mut OpenApi) -> impl Iterator<Item = &mut Operation> {
    let items = api.paths.paths.values_mut();
    items
        .flat_map(|item| {
            [
                &mut item.get,
                &mut item.post,
                &mut item.put,
                &mut item.patch,
                &mut item.delete,
                &mut item.head,
                &mut item.options,
            ]
        })
        .flatten()
}

fn add_common_fields(operation: &mut Operation) {
    let responses = &mut operation.responses.responses;
    for (status, response) in responses.iter_mut() {
        if let RefOr::T(response) = response {
            complete(status, response);
        }
    }
    let body_errors = BODY_ERRORS
        .into_iter()
        .filter(|_| operation.request_body.is_some());
    for (status, _) in COMMON_ERRORS.into_iter().chain(body_errors) {
        let shared = || Ref::from_response_name(name(status)).into();
        responses
            .entry(status.as_str().to_owned())
            .or_insert_with(shared);
    }
    operation
        .parameters
        .get_or_insert_default()
        .push(request_id().into());
}

/// The name of a shared response, such as `BadRequest`.
fn name(status: StatusCode) -> String {
    status
        .canonical_reason()
        .unwrap_or_default()
        .replace(' ', "")
}

/// Adds the common headers, and the problem body of errors.
fn complete(status: &str, response: &mut Response) {
    response.headers.insert(
        "x-request-id".to_owned(),
        header("The id of the request.", Type::String).into(),
    );
    if status >= "400" {
        let problem = Content::new(Some(Ref::from_schema_name(Body::name())));
        response
            .content
            .insert("application/problem+json".to_owned(), problem.into());
    }
    if status == StatusCode::SERVICE_UNAVAILABLE.as_str() {
        let seconds = header(
            "After how many seconds to repeat the request.",
            Type::Integer,
        );
        response
            .headers
            .insert("retry-after".to_owned(), seconds.into());
    }
}

fn header(description: &str, kind: Type) -> Header {
    HeaderBuilder::new()
        .description(Some(description))
        .schema(Some(Object::with_type(kind)))
        .build()
}

fn request_id() -> Parameter {
    let description = "Names the request in logs and in every event that follows from it. The service makes an id if \
                       this is not 1 to 128 visible ASCII characters.";
    ParameterBuilder::new()
        .name("x-request-id")
        .parameter_in(ParameterIn::Header)
        .description(Some(description))
        .schema(Some(Object::with_type(Type::String)))
        .build()
}
