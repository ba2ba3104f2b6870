#[tokio::test]
async fn no_tenant_can_take_the_row_of_another_tenants_event() {
    let (stack, [_, globex]) = tenants::start().await;
    let acme = Tenant::of_event("acme").unwrap();
    let key = Uuid::now_v7();
    // globex comes first, and tries both the key of acme's event and the id that follows from it.
    for id in [key, acme.new_id(key)] {
        let request = api::create(&stack.service, id);
        stack.send(request.bearer_auth(&globex)).await;
    }

    let subscription = shipping_service::purchases::subscription();
    for tenant in ["acme", "globex"] {
        let mut event = handlers::purchase_confirmed();
        event.tenant = tenant.to_owned();
        stack.publish(&subscription, key, &event).await;
    }

    let sql = "SELECT tenant FROM shipments WHERE consumed_events = 1 ORDER BY tenant";
    let tenants: Vec<String> = sqlx::query_scalar(sql).fetch_all(&stack.db).await.unwrap();
    assert_eq!(tenants, ["acme", "globex"], "each event has its own row");
}
