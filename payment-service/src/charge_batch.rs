//! Lets concurrent charges share their two `INSERT` statements, which is an optimisation. You can
//! read the rest of the service without this file.
//!
//! [`ChargeHandler`] needs one commit for each intent, and one statement for each payment. Under
//! load, [`Batched`] writes the same rows for many orders at once. That helps only while the database
//! is the limit, so if your gateway is the limit, you can delete this file.
//!
//! An event that comes alone still takes the plain statements, `charge_intent::insert` and
//! `store::insert`, which also explain each clause. If you change one of those, change its copy here
//! too.
//!
//! To remove the optimisation, delete this file and the lines of `lib.rs` that name it. Then run
//! `cargo dev sqlx`, which removes the two statements from `.sqlx`. If you keep our pages, also
//! remove the file's name from docs/change-the-pair.md, docs/stability.md, docs/rare/retrofit.md and
//! docs/walkthrough.md, because a test checks them.
//!
//! `Batcher` is an internal of outbox-core, which any release may change. So if you copy this file,
//! you may have to adapt it when you update the library.

use std::collections::HashMap;
use std::sync::Arc;

use outbox_core::db::Batcher;
use outbox_core::{
    Envelope, ExternalHandler, HandlerError, Received, Transaction, with_db_timeout,
};
use sqlx::{PgConnection, PgPool};
use uuid::Uuid;

use crate::charge::ChargeHandler;
use crate::charge_intent::{self, Intent, IntentRow};
use crate::guard::Account;
use crate::orders::OrderCreated;
use crate::payment::{Payment, Report};
use crate::settlement::Settlement;

/// Has the same effect as the handler inside, with fewer statements.
pub struct Batched {
    handler: ChargeHandler,
    settlement: Settlement,
    intents: Batcher<Event, Option<IntentRow>, sqlx::Error>,
}

/// A copy of an event, which the batcher's task can own, and the account that is to charge it.
type Event = (Arc<Envelope>, OrderCreated, Arc<Account>);

impl Batched {
    pub fn new(handler: ChargeHandler, settlement: Settlement) -> Self {
        let db = settlement.db.clone();
        let intents = Batcher::spawn(move |events: Vec<Event>| {
            let db = db.clone();
            async move { with_db_timeout(insert_intents(&db, &events)).await }
        });
        Self {
            handler,
            settlement,
            intents,
        }
    }
}

impl ExternalHandler<OrderCreated> for Batched {
    type Output = Option<(Intent, Report)>;

    async fn call(&self, event: &Received<OrderCreated>) -> Result<Self::Output, HandlerError> {
        let account = self.settlement.account().await?;
        let copy = (
            Arc::clone(&event.envelope),
            event.data.clone(),
            Arc::clone(&account),
        );
        match self.intents.submit(copy).await {
            Ok(Some(row)) => {
                let intent = Intent::new(event, row, account).await?;
                let report = self.handler.ask_gateway(&event.data, &intent).await?;
                Ok(Some((intent, report)))
            }
            // The shared statement does not say enough in these two cases. The order's payment may
            // come from another event, and an error may come from another intent in the batch.
            Ok(None) | Err(_) => self.handler.call(event).await,
        }
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCreated>,
        output: &Self::Output,
    ) -> Result<(), HandlerError> {
        self.handler.handle(tx, event, output).await
    }

    /// If one payment makes this transaction fail, the library gives each event to `handle` in a
    /// transaction of its own. So the other orders are still paid, and the plain handler decides
    /// what the failure means.
    async fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[(&Received<OrderCreated>, &Self::Output)],
    ) -> Result<(), HandlerError> {
        let mut payments = Vec::new();
        for (event, output) in events {
            if let Some((intent, report)) = output {
                payments.push(self.handler.make_payment(tx, event, intent, report).await?);
            }
        }
        if insert_payments(tx, &payments).await? < payments.len() {
            return Err("a charge was written off during the call".into());
        }
        Ok(())
    }
}

/// Does the work of [`charge_intent::insert`] for each event, and returns the results in the order
/// of `events`.
async fn insert_intents(db: &PgPool, events: &[Event]) -> sqlx::Result<Vec<Option<IntentRow>>> {
    // A single intent is written here too, and not by its caller, because the next batch gathers
    // only while the batcher is busy.
    if let [(envelope, order, account)] = events {
        return Ok(vec![
            charge_intent::insert(db, envelope, order, &account.fingerprint).await?,
        ]);
    }
    let rows = sqlx::query_as!(
        IntentRow,
        r#"
        INSERT INTO charge_intents AS intent
            (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, ordered_at)
        SELECT payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, least(ordered_at, now())
        FROM unnest($1::uuid[], $2::uuid[], $3::bigint[], $4::text[], $5::text[], $6::bigint[], $7::timestamptz[],
                    $8::text[])
             AS new (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, ordered_at, fingerprint)
        WHERE NOT order_has_payment(new.order_id) AND new.fingerprint IN (SELECT fingerprint FROM accepted_gateways)
        ON CONFLICT (payment_id) DO UPDATE
        SET is_repeat = true, requested_at = now(), ordered_at = coalesce(intent.ordered_at, excluded.ordered_at)
        RETURNING payment_id, is_repeat, charge_id, abandoned_at IS NOT NULL AS "is_written_off!",
                  ordered_at AS "ordered_at!", requested_at
        "#,
        &column(events, |(envelope, ..)| envelope.id),
        &column(events, |(_, order, _)| order.order_id),
        &column(events, |(_, order, _)| order.total.amount),
        &column(events, |(_, order, _)| &*order.total.currency) as _,
        &column(events, |(envelope, ..)| &*envelope.aggregate.key) as _,
        &column(events, |(envelope, ..)| envelope.sequence),
        &column(events, |(envelope, ..)| envelope.appended_at()) as _,
        &column(events, |(.., account)| &*account.fingerprint) as _,
    )
    .fetch_all(db)
    .await?;
    let mut rows: HashMap<Uuid, IntentRow> =
        rows.into_iter().map(|row| (row.payment_id, row)).collect();
    Ok(events
        .iter()
        .map(|(envelope, ..)| rows.remove(&envelope.id))
        .collect())
}

/// Does the work of [`store::insert`](crate::store::insert) for each payment, and returns how many
/// payments it has stored.
async fn insert_payments(tx: &mut PgConnection, payments: &[Payment]) -> sqlx::Result<usize> {
    let inserted = sqlx::query!(
        r#"
        WITH intents AS (
            DELETE FROM charge_intents WHERE payment_id = ANY ($1)
            RETURNING payment_id, charge_id AS prepared_id, abandoned_at,
                      CASE WHEN last_error IS NOT NULL THEN closed_at END AS written_off_at
        )
        INSERT INTO payments (id, order_id, customer_id, status, amount, currency, charge_id, reason, version,
                              ordered_at, refund_requested_at, refund_error, written_off_at)
        SELECT id, order_id, customer_id, status, amount, currency, coalesce(charge_id, prepared_id), reason, version,
               ordered_at, refund_requested_at, refund_error, written_off_at
        FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[], $5::bigint[], $6::text[], $7::text[], $8::text[],
                    $9::bigint[], $10::timestamptz[], $11::timestamptz[], $12::text[])
             AS new (id, order_id, customer_id, status, amount, currency, charge_id, reason, version,
                     ordered_at, refund_requested_at, refund_error)
        LEFT JOIN intents ON payment_id = id
        WHERE abandoned_at IS NULL OR status = 'declined'
        "#,
        &column(payments, |payment| payment.id),
        &column(payments, |payment| payment.order_id),
        &column(payments, |payment| payment.customer_id) as _,
        &column(payments, |payment| payment.status) as _,
        &column(payments, |payment| payment.amount.amount),
        &column(payments, |payment| &*payment.amount.currency) as _,
        &column(payments, |payment| payment.charge_id.as_deref()) as _,
        &column(payments, |payment| payment.reason.as_deref()) as _,
        &column(payments, |payment| payment.version),
        &column(payments, |payment| payment.ordered_at),
        &column(payments, |payment| payment.refund_requested_at) as _,
        &column(payments, |payment| payment.refund_error.as_deref()) as _,
    )
    .execute(tx)
    .await?;
    Ok(inserted.rows_affected() as usize)
}

/// Returns one field of each item, as an array for `unnest`.
fn column<'a, Item, T>(items: &'a [Item], field: impl Fn(&'a Item) -> T) -> Vec<T> {
    items.iter().map(field).collect()
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use outbox_core::Outcome;
    use test_support::things::{WAIT_TIMEOUT, run};
    use test_support::{await_rows, eventually, rows::columns_without_a_value};

    use super::*;
    use crate::tests::{begin, database, inbox, order_created, sandbox_settlement};
    use crate::write_off::{Options, write_off};

    /// What happens to all three orders of a case at the same time.
    #[derive(Debug, Clone, Copy)]
    enum Step {
        Call,
        /// Calls the handler with other events for the same orders.
        CallWithSecondEvents,
        /// A call has created each charge at the gateway, and has stored the charge's id.
        Prepare,
        WriteOff,
        /// The last call has got no answer, and the deadline has passed.
        Expire,
        /// Commits the results of the last call in one transaction.
        Store,
    }

    struct Case {
        name: &'static str,
        steps: &'static [Step],
        /// What becomes of each order, as [`PAYMENTS`] shows it.
        payments: [&'static str; 3],
    }

    const PAYMENTS: &str =
        "SELECT status, reason, charge_id IS NOT NULL, written_off_at IS NOT NULL
         FROM payments ORDER BY amount";

    const CHARGED: [&str; 3] = [
        "captured,,t,f",
        "declined,insufficient_funds,t,f",
        "declined,expired,f,f",
    ];

    const CASES: [Case; 7] = {
        use Step::*;
        [
            Case {
                name: "a first attempt",
                steps: &[Call, Store],
                payments: CHARGED,
            },
            Case {
                name: "a repeat, before and after the payment is stored",
                steps: &[Call, Call, Store, Call, Store],
                payments: CHARGED,
            },
            Case {
                name: "a second event, before and after the payment is stored",
                steps: &[Call, CallWithSecondEvents, Store, CallWithSecondEvents],
                payments: CHARGED,
            },
            Case {
                name: "a charge that an earlier call has prepared",
                steps: &[Call, Prepare, Call, Store],
                // The sandbox reports a charge as captured if it knows only the id.
                payments: [CHARGED[0], CHARGED[1], "captured,,t,f"],
            },
            Case {
                name: "a charge that another instance prepares during the call",
                steps: &[Call, Prepare, Store],
                payments: [CHARGED[0], CHARGED[1], "declined,expired,t,f"],
            },
            Case {
                name: "a write-off during the call",
                steps: &[Call, WriteOff, Store, Call, Store],
                payments: ["declined,expired,f,t"; 3],
            },
            Case {
                name: "a gateway that does not answer until the deadline",
                steps: &[Call, Expire, Store],
                payments: ["declined,expired,f,f"; 3],
            },
        ]
    };

    /// Returns the events of three orders: one that the sandbox captures, one that it declines, and
    /// one that is past its deadline.
    fn three_orders() -> [Received<OrderCreated>; 3] {
        let mut events = [100, 513, 900].map(|amount| order_created(Uuid::now_v7(), amount));
        events[0].data.customer_id = Some(Uuid::now_v7());
        events[1].data.total.currency = "USD".to_owned();
        Arc::make_mut(&mut events[2].envelope).time = "2020-01-01T00:00:00Z".to_owned();
        events
    }

    fn second_event(first: &Received<OrderCreated>) -> Received<OrderCreated> {
        let mut envelope = Envelope::clone(&first.envelope);
        envelope.id = Uuid::now_v7();
        Received::new(Arc::new(envelope), first.data.clone())
    }

    /// Returns the rows of the tables that a charge writes. The two forms run at different times, so
    /// a time of the database's clock is shown only as present or absent.
    async fn rows(db: &PgPool) -> Vec<String> {
        let query = "
            SELECT (
                SELECT jsonb_object_agg(key, CASE WHEN key IN ('created_at', 'updated_at', 'requested_at', 'checked_at', 'abandoned_at',
                                                               'closed_at', 'written_off_at', 'refund_requested_at')
                                                  THEN to_jsonb(value <> 'null') ELSE value END)
                FROM jsonb_each(columns)
            )::text
            FROM (
                SELECT to_jsonb(charge_intents) FROM charge_intents
                UNION ALL SELECT to_jsonb(payments) FROM payments
                UNION ALL SELECT jsonb_build_object('event', event_id, 'payload', payload) FROM outbox_events
            ) AS tables (columns)
            ORDER BY 1";
        sqlx::query_scalar(query).fetch_all(db).await.unwrap()
    }

    const KEEP_COMPARED_ROWS: &str = "
        CREATE TABLE IF NOT EXISTS compared_intents (LIKE charge_intents INCLUDING DEFAULTS);
        CREATE TABLE IF NOT EXISTS compared_payments (LIKE payments INCLUDING DEFAULTS);
        INSERT INTO compared_intents TABLE charge_intents;
        INSERT INTO compared_payments TABLE payments";

    /// Takes the events through the steps of `case`, and returns the results and the rows after
    /// each step.
    async fn run_case(
        case: &Case,
        db: &PgPool,
        handler: &impl ExternalHandler<OrderCreated, Output = Option<(Intent, Report)>>,
        events: &[Received<OrderCreated>; 3],
    ) -> Vec<String> {
        run(db, "DELETE FROM payments").await;
        let mut log = Vec::new();
        let mut outputs = Vec::new();
        for step in case.steps {
            log.push(format!("{step:?}"));
            match step {
                Step::Call => {
                    let results = join_all(events.iter().map(|event| handler.call(event))).await;
                    outputs = results.into_iter().map(Result::unwrap).collect();
                }
                Step::CallWithSecondEvents => {
                    let events = events.each_ref().map(second_event);
                    for result in join_all(events.iter().map(|event| handler.call(event))).await {
                        let error = result.map(drop).unwrap_err().to_string();
                        assert_eq!(error, "rejected: the order has a payment already");
                    }
                }
                Step::Prepare => {
                    let prepare = "UPDATE charge_intents SET charge_id = 'sandbox-' || payment_id";
                    run(db, prepare).await;
                }
                Step::WriteOff => {
                    run(db, "UPDATE charge_intents SET is_dead_letter = true").await;
                    for event in events {
                        let options = Options {
                            payment_id: event.envelope.id,
                            yes: true,
                        };
                        let mut tx = begin(db).await;
                        write_off(&mut tx, &options).await.unwrap();
                        tx.commit().await.unwrap();
                    }
                }
                Step::Expire => {
                    for (_, report) in outputs.iter_mut().flatten() {
                        *report = Report::Expired("timeout".to_owned());
                    }
                }
                Step::Store => {
                    let batch: Vec<_> = std::iter::zip(events, &outputs).collect();
                    // The default `handle_batch` fails if the database needs more than a second for
                    // an event, and expects its caller to try again.
                    eventually(WAIT_TIMEOUT, "the batch is handled", async || {
                        let mut tx = begin(db).await;
                        match handler.handle_batch(&mut tx, &batch).await {
                            Ok(()) => tx.commit().await.unwrap(),
                            Err(error) if error.to_string().contains("written off") => {
                                log.push("rolled back".to_owned());
                            }
                            Err(error) if is_timeout(&error) => return Err(error),
                            Err(error) => panic!("{error}"),
                        }
                        Ok(())
                    })
                    .await;
                }
            }
            log.extend(rows(db).await);
            run(db, KEEP_COMPARED_ROWS).await;
        }
        await_rows(db, PAYMENTS, &case.payments).await;
        await_rows(db, "SELECT count(*) FROM charge_intents", &["0"]).await;
        log
    }

    /// Returns true if the default `handle_batch` or PostgreSQL has given a slow event up.
    fn is_timeout(error: &HandlerError) -> bool {
        let message = error.to_string();
        ["deadline has elapsed", "too slow", "statement timeout"]
            .iter()
            .any(|cause| message.contains(cause))
    }

    /// Records in the table `inserts` each `INSERT` that commits, and whether it has used arrays.
    const RECORD_INSERTS: &str = "
        CREATE TABLE inserts (table_name text, has_arrays boolean);
        CREATE FUNCTION record_insert() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN INSERT INTO inserts VALUES (TG_TABLE_NAME, current_query() LIKE '%unnest%'); RETURN NULL; END $$;
        CREATE TRIGGER record_insert AFTER INSERT ON charge_intents EXECUTE FUNCTION record_insert();
        CREATE TRIGGER record_insert AFTER INSERT ON payments EXECUTE FUNCTION record_insert()";

    const INSERTS: &str = "SELECT * FROM inserts ORDER BY table_name";

    fn batched(db: &PgPool) -> Batched {
        let settlement = sandbox_settlement(db);
        Batched::new(ChargeHandler::new(settlement.clone()), settlement)
    }

    #[tokio::test]
    async fn the_batched_handler_writes_the_same_rows_as_the_plain_handler() {
        let (plain_db, batched_db) = tokio::join!(database(), database());
        let plain = ChargeHandler::new(sandbox_settlement(&plain_db));
        let batched = batched(&batched_db);
        run(&batched_db, RECORD_INSERTS).await;

        for case in &CASES {
            let events = three_orders();
            run(&batched_db, "DELETE FROM inserts").await;
            assert_eq!(
                run_case(case, &batched_db, &batched, &events).await,
                run_case(case, &plain_db, &plain, &events).await,
                "{}",
                case.name
            );
            // Otherwise the plain statements could have done all the work, as they do after an error.
            let shared = "SELECT DISTINCT table_name FROM inserts WHERE has_arrays ORDER BY 1";
            await_rows(&batched_db, shared, &["charge_intents", "payments"]).await;
        }

        for (table, set_by_an_update) in [
            ("compared_intents", vec!["rejected_at"]),
            ("compared_payments", vec!["disputed_at"]),
        ] {
            assert_eq!(
                columns_without_a_value(&plain_db, table).await,
                set_by_an_update,
                "{table}: either `three_orders` gives a column no value, or neither handler stores it. \
                 If only an UPDATE sets the column, list it above, in alphabetical order"
            );
        }
    }

    /// The test above cannot show this, because an event that no consumer has delivered always
    /// begins with a look-up.
    #[tokio::test]
    async fn a_batch_tells_each_event_whether_it_is_a_repeat() {
        let db = database().await;
        let account = sandbox_settlement(&db).account().await.unwrap();
        let events = three_orders().map(|event| (event.envelope, event.data, Arc::clone(&account)));
        insert_intents(&db, &events[1..2]).await.unwrap();

        let rows = insert_intents(&db, &events).await.unwrap();

        let is_repeat = column(&rows, |row| row.as_ref().unwrap().is_repeat);
        assert_eq!(is_repeat, [false, true, false]);
    }

    /// An instance learns of a move only with its next check, so the statements must stop it.
    #[tokio::test]
    async fn settings_that_have_just_been_revoked_record_no_intent() {
        let db = database().await;
        let handler = batched(&db);
        handler.settlement.account().await.unwrap();
        run(&db, "DELETE FROM accepted_gateways").await;

        let events = three_orders();
        for result in join_all(events.iter().map(|event| handler.call(event))).await {
            let error = result.map(drop).unwrap_err();
            assert!(matches!(error, HandlerError::Unavailable(_)), "{error}");
        }
        await_rows(&db, "SELECT count(*) FROM charge_intents", &["0"]).await;
    }

    #[tokio::test]
    async fn an_event_that_comes_alone_takes_the_plain_statements() {
        let (db, inbox, created) = inbox().await;
        run(&db, RECORD_INSERTS).await;

        let outcome = inbox.deliver(created.order_id, 1, &created).await.unwrap();

        assert_eq!(outcome, Outcome::Applied);
        await_rows(&db, INSERTS, &["charge_intents,f", "payments,f"]).await;
    }
}
