//! Keeps the rows of each tenant apart from those of the others.

use std::time::Duration;

use axum::http::StatusCode;
use outbox_core::HandlerError;
use service_kit::Service;
use service_kit::http::{Caller, Problem, is_visible_ascii};
use sqlx::{PgConnection, PgPool};
use tokio::runtime::Handle;
use tokio::time::timeout;
use uuid::{Builder, Uuid, Version};

/// No token can name this tenant, because `is_name` refuses the space.
const ANONYMOUS: &str = "anonymous caller";

fn is_name(text: &str) -> bool {
    is_visible_ascii(text, 64)
}

/// A customer of this service, whose rows no other customer may see.
#[derive(Debug, Clone)]
pub struct Tenant(String);

impl Tenant {
    /// The tenant of every caller while the service runs without `OIDC_ISSUER`. Anybody can then
    /// reach this tenant's rows, so it must not be a real customer.
    pub fn anonymous() -> Self {
        Self(ANONYMOUS.to_owned())
    }

    /// Reads the claim `tenant` of the caller's token. Fails with 403 if the token names no tenant.
    pub fn of_caller(caller: &Caller) -> Result<Self, Problem> {
        if caller.id.is_none() {
            return Ok(Self::anonymous());
        }
        match caller.claims()["tenant"].as_str() {
            Some(name) if is_name(name) => Ok(Self(name.to_owned())),
            _ => Err(Problem::new(
                StatusCode::FORBIDDEN,
                "the token needs a claim tenant, of 1 to 64 visible ASCII characters",
            )),
        }
    }

    /// Takes the name from the payload of an event or a timeout. An invalid name makes a dead letter.
    pub fn of_event(name: &str) -> Result<Self, HandlerError> {
        if is_name(name) || name == ANONYMOUS {
            Ok(Self(name.to_owned()))
        } else {
            Err(HandlerError::Reject("the tenant is invalid".to_owned()))
        }
    }

    /// The name that rows and events carry.
    pub fn name(&self) -> &str {
        &self.0
    }

    /// Derives the id of a new row from `key`, which a client or a producer has chosen. Two tenants
    /// never get the same id, whichever keys they choose.
    ///
    /// A primary key also sees hidden rows. If the key were the id, one tenant could take the id 42,
    /// and another tenant's event with that key could neither insert its row nor see it. A primary
    /// key of tenant and id would not be enough, because the outbox and the timeouts know an
    /// aggregate by its id alone.
    pub fn new_id(&self, key: Uuid) -> Uuid {
        // The scenarios find their rows and events by their own id, so the anonymous tenant keeps
        // its key. It cannot take a derived id in that way, because those have the version "custom".
        if self.0 == ANONYMOUS && key.get_version() != Some(Version::Custom) {
            return key;
        }
        // Without the service's name, a producer would derive the same ids, and the key of its event
        // could be the id of an unrelated row here. Never change this text, or keys lose their rows.
        let owner = format!("shipping-service {}", self.0);
        let namespace = Uuid::new_v5(&Uuid::NAMESPACE_OID, owner.as_bytes());
        let hash = Uuid::new_v5(&namespace, key.as_bytes());
        Builder::from_custom_bytes(hash.into_bytes()).into_uuid()
    }
}

/// Lets the rest of the transaction see and write the rows of `tenant`, and no others.
pub async fn set_tenant(tx: &mut PgConnection, tenant: &Tenant) -> sqlx::Result<()> {
    // `true` ends the setting with the transaction. With `false`, the tenant would stay on the
    // pooled connection, and a later request or event that sets none would act as this tenant.
    let query = sqlx::query!("SELECT set_config('app.tenant', $1, true)", tenant.name());
    query.fetch_one(tx).await?;
    Ok(())
}

/// Returns the id of the shipment that `tenant` means by `key`, whether or not that shipment exists.
/// Call `set_tenant` first.
///
/// Responses and events show the derived id, so a tenant may also use that id as the key.
pub async fn shipment_id(tx: &mut PgConnection, tenant: &Tenant, key: Uuid) -> sqlx::Result<Uuid> {
    let query = sqlx::query_scalar!(
        "SELECT id FROM shipments WHERE id = $1 AND tenant = $2",
        key,
        tenant.name()
    );
    let existing = query.fetch_optional(tx).await?;
    Ok(existing.unwrap_or_else(|| tenant.new_id(key)))
}

/// Adds the *guard*, which ends the process at its start if our role can get past the policies. It
/// checks only once, so that a table which somebody adds later cannot stop the running instances.
pub fn with_guard(service: Service) -> Service {
    service.with_task("tenants", |state, shutdown| {
        // This closure runs after the migrations, and the service gets ready when it has returned.
        // So we block here, because a check in the task itself would come too late.
        let check = timeout(Duration::from_secs(10), unprotected_relations(&state.db));
        match tokio::task::block_in_place(|| Handle::current().block_on(check)) {
            Ok(Ok(None)) => return shutdown.cancelled_owned(),
            Ok(Ok(Some(names))) => eprintln!(
                "row-level security does not apply to {names}: a table needs ENABLE and FORCE, a \
                 view needs security_invoker, and the role must not be a superuser or have BYPASSRLS. \
                 If all tenants share a table, or if retention cleans it, give it ENABLE, FORCE and \
                 CREATE POLICY shared ON the_table USING (true)"
            ),
            // While we block, the process does not react to SIGTERM, so we do not try again.
            Ok(Err(error)) => eprintln!("the guard cannot check the policies: {error}"),
            Err(_) => eprintln!("the guard cannot check the policies: the query has timed out"),
        }
        std::process::exit(1)
    })
}

/// Looks at each table with a column `tenant`, and at each table or view that depends on such a
/// table, through a chain of foreign keys and views.
async fn unprotected_relations(db: &PgPool) -> sqlx::Result<Option<String>> {
    let query = sqlx::query_scalar!(
        "WITH RECURSIVE links (child, parent) AS (
             SELECT conrelid, confrelid FROM pg_constraint WHERE contype = 'f'
             UNION SELECT ev_class, refobjid FROM pg_rewrite JOIN pg_depend ON objid = pg_rewrite.oid
                   WHERE rulename = '_RETURN'
         ), with_tenants (oid) AS (
             SELECT attrelid FROM pg_attribute WHERE attname = 'tenant'
             UNION SELECT child FROM with_tenants JOIN links ON parent = with_tenants.oid)
         SELECT string_agg(oid::regclass::text, ', ') FROM with_tenants JOIN pg_class USING (oid)
         WHERE relkind IN ('r', 'p', 'v', 'm') AND NOT relispartition AND NOT row_security_active(oid)
           AND has_schema_privilege(relnamespace, 'USAGE')
           AND (has_any_column_privilege(oid, 'SELECT, INSERT, UPDATE') OR has_table_privilege(oid, 'DELETE'))
           AND (SELECT option_value::bool FROM pg_options_to_table(reloptions)
                WHERE option_name = 'security_invoker') IS NOT TRUE"
    );
    query.fetch_one(db).await
}
