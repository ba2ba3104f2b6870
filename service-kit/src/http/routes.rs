//! Collects the routes of a service, and keeps the public routes apart from the others.

use axum::Router;
use utoipa::openapi::OpenApi;
use utoipa_axum::router::OpenApiRouter;

use crate::http::openapi::{documentation, mark_public};

/// Who may call a route while authentication is on.
#[derive(Debug, Clone, Copy)]
pub enum Access {
    Protected,
    Public,
}

/// All routes of a service, before they get the middleware.
#[derive(Debug, Default)]
pub struct Routes {
    pub protected: Router,
    pub public: Router,
}

impl Routes {
    /// Merges the routers, and adds the routes that serve their common OpenAPI document.
    pub fn new(routers: impl Iterator<Item = (Access, OpenApiRouter)>, needs_token: bool) -> Self {
        let mut routes = Self::default();
        let mut documents = Vec::new();
        for (access, router) in routers {
            let (router, mut document) = router.split_for_parts();
            match access {
                Access::Protected => routes.protected = routes.protected.merge(router),
                Access::Public => {
                    mark_public(&mut document, needs_token);
                    routes.public = routes.public.merge(router);
                }
            }
            documents.push(document);
        }
        let document = documents.into_iter().reduce(OpenApi::merge_from);
        let documentation = documentation(document.unwrap_or_default(), needs_token);
        routes.public = documentation.merge(routes.public);
        routes
    }
}
