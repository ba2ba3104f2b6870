// dev: only in the template
//! Compiles the complete examples that people copy from the pages into a generated service. Each
//! module is one example, and the template plays the part of shipping-service.

extern crate self as shipping_service;

use template_service::parcel as shipment;

#[allow(dead_code)] // the page registers this handler in its text
mod ship {
    use outbox_core::{DomainEvent, Handler, HandlerError, Received, Transaction};

    #[derive(serde::Serialize, serde::Deserialize)]
    struct OrderCreated {
        order_id: String,
    }

    impl DomainEvent for OrderCreated {
        const AGGREGATE: &'static str = "order";
        const TYPE: &'static str = "OrderCreated";
    }

    struct Ship;

    impl Handler<OrderCreated> for Ship {
        async fn handle(
            &self,
            tx: &mut Transaction,
            event: &Received<OrderCreated>,
        ) -> Result<(), HandlerError> {
            sqlx::query("INSERT INTO shipments VALUES ($1)")
                .bind(&event.data.order_id)
                .execute(&mut **tx)
                .await?;
            Ok(())
        }
    }
}

pub mod payments {
    //! The handlers for the events of payment-service.

    use outbox_core::{
        DomainEvent, Handler, HandlerError, Handlers, Received, Start, StreamSpec, Subscription,
        Transaction,
    };

    /// Says which stream to read, under which name, and where to begin.
    pub fn subscription() -> Subscription {
        let stream = StreamSpec {
            name: "PAYMENTS".into(),
            subject_prefix: "payments".into(),
            source: "/payment-service".into(),
        };
        Subscription::new(stream, "shipping-service")
            .with_suffix("payments")
            .starting_at(Start::Now)
    }

    /// Handles or ignores each event type of the stream.
    pub fn handlers() -> Handlers {
        Handlers::new()
            .on(PaymentsHandler)
            .ignoring(&["PaymentDeclined", "PaymentRefunded"])
    }

    /// This service's view of the event.
    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    pub struct PaymentCaptured {
        /// The order that is paid.
        pub order_id: uuid::Uuid,
    }

    impl DomainEvent for PaymentCaptured {
        const AGGREGATE: &'static str = "payment";
        const TYPE: &'static str = "PaymentCaptured";
    }

    struct PaymentsHandler;

    impl Handler<PaymentCaptured> for PaymentsHandler {
        async fn handle(
            &self,
            tx: &mut Transaction,
            event: &Received<PaymentCaptured>,
        ) -> Result<(), HandlerError> {
            crate::shipment::create(tx, event.data.order_id, None, None).await?;
            Ok(())
        }
    }
}

mod contract {
    #[test]
    fn the_handlers_of_payments_fit_the_contract_of_their_producer() {
        use shipping_service::payments::{handlers, subscription};
        test_support::contracts::assert_handlers(&subscription().stream, &handlers());
    }
}

/// A page that left out a line, such as a `use`, would show code that does not compile.
#[test]
fn the_pages_show_each_example_in_full() {
    let unindented = |text: &str| text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let handlers = include_str!("../../../docs/handlers.md");
    let consume_a_stream = include_str!("../../../docs/consume-a-stream.md");
    let this_file = include_str!("pages.rs");
    for (module, page) in [
        ("ship", handlers),
        ("payments", consume_a_stream),
        ("contract", consume_a_stream),
    ] {
        let (_, rest) = this_file.split_once(&format!("mod {module} {{\n")).unwrap();
        let (example, _) = rest.split_once("\n}\n").unwrap();
        let block = format!("```rust\n{}\n```", unindented(example));
        assert!(
            unindented(page).contains(&block),
            "the page differs from the module {module}"
        );
    }
}
// dev: end
