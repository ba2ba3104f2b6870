/// Two tenants use the service with signed tokens, as they do in production. Both tokens have the
/// same subject, so only the tenant keeps their rows apart.
mod tenants {
    use outbox_core::testing::appended;
    use shipping_service::events;
    use test_support::harness::Stack;
    use test_support::{RequestBuilder, http_client};

    use super::*;

    pub async fn start() -> (Stack, [String; 2]) {
        let claims = [json!({"tenant": "acme"}), json!({"tenant": "globex"})];
        harness().start_with_tokens(claims).await
    }

    fn get(stack: &Stack, id: Uuid) -> RequestBuilder {
        http_client().get(stack.service.url(&format!("/shipments/{id}")))
    }

    /// Creates a shipment with the reference `A-1`, and returns its id.
    async fn create(stack: &Stack, token: &str, key: Uuid) -> Uuid {
        let request = api::put(&stack.service, key, "A-1");
        stack.send(request.bearer_auth(token)).await;
        let found = stack.send(get(stack, key).bearer_auth(token)).await;
        found["id"].as_str().unwrap().parse().unwrap()
    }

    #[tokio::test]
    async fn two_tenants_may_use_the_same_key_and_reference() {
        let (stack, [acme, globex]) = start().await;
        let key = Uuid::now_v7();
        let of_acme = create(&stack, &acme, key).await;
        let of_globex = create(&stack, &globex, key).await;
        assert_ne!(of_acme, of_globex, "each tenant has its own shipment");

        for (id, tenant) in [(of_acme, "acme"), (of_globex, "globex")] {
            let events = appended::<events::ShipmentRequested>(&stack.db, id).await;
            assert_eq!(events.unwrap()[0].tenant, tenant);
        }
    }

    #[tokio::test]
    async fn only_its_tenant_can_read_a_shipment() {
        let (stack, [acme, globex]) = start().await;
        let id = create(&stack, &acme, Uuid::now_v7()).await;
        for (token, expected) in [(&globex, 404), (&acme, 200)] {
            let request = get(&stack, id).bearer_auth(token);
            assert_eq!(stack.send_for_status(request).await.0, expected);
        }

        // `stack.db` connects as a superuser, so we take the service's role.
        let begin = "BEGIN; SET LOCAL ROLE pg_database_owner";
        let mut tx = stack.db.begin_with(begin).await.unwrap();
        let globex = Tenant::of_event("globex").unwrap();
        set_tenant(&mut tx, &globex).await.unwrap();
        let count = sqlx::query_scalar("SELECT count(*) FROM shipments");
        let count: i64 = count.fetch_one(&mut *tx).await.unwrap();
        assert_eq!(count, 0, "the policy hides the rows of other tenants");
    }

    #[tokio::test]
    async fn only_its_tenant_can_change_a_shipment() {
        let (stack, [acme, globex]) = start().await;
        let key = Uuid::now_v7();
        let id = create(&stack, &acme, key).await;
        for (token, id, expected) in [(&globex, id, 404), (&globex, key, 404), (&acme, key, 204)] {
            let url = stack.service.url(&format!("/shipments/{id}/delivered"));
            let request = http_client().put(url).bearer_auth(token);
            assert_eq!(stack.send_for_status(request).await.0, expected);
        }
        let events = appended::<events::ShipmentDelivered>(&stack.db, id).await;
        assert_eq!(events.unwrap()[0].tenant, "acme");
    }

    #[tokio::test]
    async fn a_token_without_a_tenant_of_its_own_gets_403() {
        let claims = [
            json!({}),
            json!({"tenant": ""}),
            json!({"tenant": Tenant::anonymous().name()}),
        ];
        let (stack, tokens) = harness().start_with_tokens(claims).await;
        let id = Uuid::now_v7();
        for token in &tokens {
            for request in [api::create(&stack.service, id), get(&stack, id)] {
                let (status, _) = stack.send_for_status(request.bearer_auth(token)).await;
                assert_eq!(status, 403);
            }
        }
    }

    #[tokio::test]
    #[should_panic(expected = "row-level security does not apply to shipments")]
    async fn a_role_that_sees_all_tenants_ends_the_start() {
        harness().with_setting("PGOPTIONS", "").start().await;
    }
}
