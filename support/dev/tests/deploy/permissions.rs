//! The NATS users that we ship, on a broker that enforces their permissions.

use std::fs::read_to_string;

use anyhow::{Context, Result, ensure};
use async_nats::ConnectOptions;
use serde_json::json;
use test_support::{
    Nats, Service, TEMPLATE, await_eq, eventually, new_database, service_folder, workspace,
};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::WAIT_TIMEOUT;

/// A service's user, as the service's `nats.conf` defines it.
struct User {
    name: &'static str,
    password: &'static str,
    /// The stream that the service publishes to.
    stream: &'static str,
    /// The stream that the service consumes.
    consumed: &'static str,
}

const ORDER_USER: User = User {
    name: "order-service",
    password: "order-secret",
    stream: "ORDERS",
    consumed: "PAYMENTS",
};

const PAYMENT_USER: User = User {
    name: "payment-service",
    password: "payment-secret",
    stream: "PAYMENTS",
    consumed: "ORDERS",
};

const TEMPLATE_USER: User = User {
    name: TEMPLATE,
    password: "template-secret",
    stream: "PARCELS",
    consumed: "SAMPLES",
};

const USERS: [User; 3] = [ORDER_USER, PAYMENT_USER, TEMPLATE_USER];

impl User {
    /// The subject on which the service's processes ask each other which database they use.
    fn peers_subject(&self) -> String {
        format!("_PEERS.{}.{}", self.stream, self.name)
    }
}

/// A broker with the users of all three services.
struct SecuredBroker {
    nats: Nats,
}

impl SecuredBroker {
    /// Joins the users' files as `deploy/nats/start.sh` does. The fixture logs in as nobody when it
    /// waits for the broker, so it gets a user too.
    async fn start() -> Result<Self> {
        let mut users = "{user: fixture, password: fixture}\n".to_owned();
        for user in &USERS {
            let service = workspace().join(service_folder(user.name));
            users.push_str(&read_to_string(service.join("deploy/nats.conf"))?);
        }
        let config = format!("no_auth_user: fixture\nauthorization {{ users: [\n{users}] }}");
        let nats = Nats::single(&config).await?;
        Ok(Self { nats })
    }

    async fn connect(&self, user: &User) -> Result<BufReader<TcpStream>> {
        let address = self.nats.url().trim_start_matches("nats://");
        let mut socket = TcpStream::connect(address).await?;
        let login = json!({"user": user.name, "pass": user.password, "verbose": false});
        socket
            .write_all(format!("CONNECT {login}\r\n").as_bytes())
            .await?;
        Ok(BufReader::new(socket))
    }

    /// Does an [`exchange`] on a new connection of `user`.
    async fn send(&self, user: &User, commands: &str) -> Result<String> {
        exchange(&mut self.connect(user).await?, commands).await
    }
}

/// Sends commands of the NATS protocol, and returns all that the broker has sent back.
///
/// The broker handles one connection's commands in order, so every refusal arrives before the
/// response to the final `PING`.
async fn exchange(socket: &mut BufReader<TcpStream>, commands: &str) -> Result<String> {
    socket
        .write_all(format!("{commands}PING\r\n").as_bytes())
        .await?;
    let mut received = String::new();
    while !received.ends_with("PONG\r\n") {
        let length = timeout(WAIT_TIMEOUT, socket.read_line(&mut received)).await??;
        ensure!(length > 0, "the broker closed the connection: {received}");
    }
    Ok(received)
}

/// With `allow_responses`, a user may publish to the reply address of any message that it has
/// received, even if the user has sent that message itself. The addresses are ordinary subjects, because
/// from 2.15.3 on, NATS does not even deliver a question whose reply address begins with `$JS.`.
#[tokio::test]
async fn a_user_gains_no_permission_by_answering_its_own_question() -> Result<()> {
    let broker = SecuredBroker::start().await?;
    for (user, forbidden) in [
        (ORDER_USER, "payments.PaymentCaptured"),
        (PAYMENT_USER, "orders.OrderPaid"),
        (TEMPLATE_USER, "samples.SampleTaken"),
    ] {
        let peers = user.peers_subject();
        let listen = format!("SUB {peers} 1\r\n");
        let ask = format!("PUB {peers} {forbidden} 0\r\n\r\n");
        let answer = format!("PUB {forbidden} 0\r\n\r\n");

        let commands = [listen, ask, answer].concat();
        let received = broker.send(&user, &commands).await?;

        let question = format!("MSG {peers} 1 {forbidden} 0");
        assert!(received.contains(&question), "{received}");
        let refusal = format!("Permissions Violation for Publish to \"{forbidden}\"");
        assert!(received.contains(&refusal), "{received}");
    }
    Ok(())
}

/// NATS does not check a stream's settings against the user's permissions. With `republish`, for
/// example, the stream would copy the user's messages to the subjects of another service.
#[tokio::test]
async fn a_user_may_not_change_the_settings_of_its_stream() -> Result<()> {
    let broker = SecuredBroker::start().await?;
    for user in &USERS {
        let update = format!("$JS.API.STREAM.UPDATE.{}", user.stream);

        let command = format!("PUB {update} 0\r\n\r\n");
        let received = broker.send(user, &command).await?;

        let refusal = format!("Permissions Violation for Publish to \"{update}\"");
        assert!(received.contains(&refusal), "{received}");
    }
    Ok(())
}

/// The short form of an ack is `$JS.ACK.STREAM.CONSUMER` and five more tokens, which NATS does not
/// check. The body `+NXT` asks for the next message, so whoever may send a consumer's acks can read
/// its stream.
#[tokio::test]
async fn a_user_may_acknowledge_in_both_forms_but_only_for_its_own_consumer() -> Result<()> {
    let broker = SecuredBroker::start().await?;
    for user in &USERS {
        let own = format!("{}.{}", user.consumed, user.name);
        for (subject, is_allowed) in [
            (format!("$JS.ACK.{own}.1.7.7.1799072919074168591.0"), true),
            (
                format!("$JS.ACK._.szMpdrwD.{own}.1.7.7.1799072919074168591.0"),
                true,
            ),
            (format!("$JS.ACK.HR.payroll.{own}.1.1.1"), false),
        ] {
            let command = format!("PUB {subject} _INBOX_{}.1 4\r\n+NXT\r\n", user.name);
            let received = broker.send(user, &command).await?;

            let refusal = format!("Permissions Violation for Publish to \"{subject}\"");
            assert_eq!(
                !received.contains(&refusal),
                is_allowed,
                "{subject}: {received}"
            );
        }
    }
    Ok(())
}

/// The last step of a rotation removes the old user, and reloads the broker.
#[tokio::test]
async fn a_reload_disconnects_a_user_that_was_removed() -> Result<()> {
    let broker = SecuredBroker::start().await?;
    let mut thief = broker.connect(&ORDER_USER).await?;
    exchange(&mut thief, "").await?;

    let without_user =
        "no_auth_user: fixture\nauthorization { users: [{user: fixture, password: fixture}] }";
    broker.nats.reload_with(without_user).await?;

    let has_ended = async || exchange(&mut thief, "").await.is_err();
    await_eq("the thief's connection has ended", true, has_ended).await;
    assert!(broker.send(&ORDER_USER, "").await.is_err());
    Ok(())
}

#[tokio::test]
async fn each_service_may_answer_which_database_it_uses() -> Result<()> {
    let broker = SecuredBroker::start().await?;
    for user in &USERS {
        let database = new_database("permissions").await?;
        let settings = [
            ("DATABASE_URL", &*database),
            ("NATS_URL", broker.nats.url()),
            ("NATS_USER", user.name),
            ("NATS_PASSWORD", user.password),
        ];
        let _service = Service::start(user.name, &settings).await?;

        // A second instance of the service, or a separate relay, has this user and this prefix.
        let options = ConnectOptions::new()
            .user_and_password(user.name.to_owned(), user.password.to_owned())
            .custom_inbox_prefix(format!("_INBOX_{}", user.name));
        let newcomer = Box::pin(options.connect(broker.nats.url())).await?;
        let answer = eventually(WAIT_TIMEOUT, "the service answers", async || {
            let question = newcomer.request(user.peers_subject(), "".into());
            question.await.context(user.name)
        })
        .await;
        assert!(!answer.payload.is_empty(), "{}", user.name);
    }
    Ok(())
}
