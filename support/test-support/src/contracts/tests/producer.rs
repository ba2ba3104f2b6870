use std::env;
use std::process::Command;

use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;
use uuid::Uuid;

use super::{Address, Packed, event, events, packed, stream};
use crate::contracts::{Event, assert_document};

#[derive(Serialize, ToSchema)]
struct Promised {
    #[schema(value_type = String, format = Date)]
    day: Value,
    #[schema(value_type = String, format = DateTime)]
    promised_at: Value,
}

events!("ParcelPacked" 3: Promised);

/// The golden file has the same values as the example, so only the schema can object.
fn assert_promised(day: Value, promised_at: Value) {
    assert_document(&stream(), &[event(&Promised { day, promised_at })]);
}

#[test]
#[should_panic(expected = "Promised/properties/day/type]: want string, but got array")]
fn a_field_of_another_type_than_its_schema_is_named() {
    assert_promised(json!([2027, 152]), json!("2027-05-30T12:00:00Z"));
}

#[test]
#[should_panic(expected = "Promised/properties/day/format]: '1 June 2027' is not valid date")]
fn a_date_that_is_not_iso_8601_is_named() {
    assert_promised(json!("1 June 2027"), json!("2027-05-30T12:00:00Z"));
}

/// The time crate writes an `OffsetDateTime` like this unless the field has an attribute.
#[test]
#[should_panic(expected = "Promised/properties/promised_at/format]: '2027-05-30 12:00:00.0")]
fn a_timestamp_that_is_not_rfc_3339_is_named() {
    assert_promised(
        json!("2027-06-01"),
        json!("2027-05-30 12:00:00.0 +00:00:00"),
    );
}

#[test]
#[should_panic(expected = "differs from its golden file at '/address/lines'")]
fn a_field_that_differs_from_the_golden_file_is_named() {
    let example = Packed {
        address: Some(Address { lines: Vec::new() }),
        ..packed()
    };
    let golden = json!({"is_gift": true, "address": {"lines": ["1 Main Street"]}});
    Event::with_golden(&example, golden).assert_golden();
}

#[test]
#[should_panic(
    expected = "ParcelPacked.v2.json as it is: undo the change, or give the event a new"
)]
fn a_difference_from_the_golden_file_asks_for_a_new_version() {
    Event::with_golden(&packed(), json!({"is_gift": false})).assert_golden();
}

#[test]
#[should_panic(
    expected = "ParcelPacked.v2.json is missing. If this event or version is new, create"
)]
fn a_missing_golden_file_is_explained() {
    Event::of(&packed());
}

#[test]
#[should_panic(expected = "Unpacked both have the TYPE ParcelPacked and the VERSION 2")]
fn a_copied_event_must_get_its_own_type() {
    #[derive(Serialize, ToSchema)]
    struct Unpacked {}
    events!("ParcelPacked" 2: Unpacked);
    assert_document(&stream(), &[event(&packed()), event(&Unpacked {})]);
}

#[test]
#[should_panic(expected = "two structs have the name Address")]
fn no_struct_hides_another_of_the_same_name() {
    #[derive(Serialize, ToSchema)]
    struct Address {
        locker: Option<u32>,
    }
    #[derive(Serialize, ToSchema)]
    struct Left {
        address: Option<Address>,
    }
    events!("ParcelLeft" 1: Left);
    assert_document(
        &stream(),
        &[event(&packed()), event(&Left { address: None })],
    );
}

#[test]
#[should_panic(expected = "test publishes to orders.> and order-service to orders.>")]
fn a_copied_service_must_get_its_own_subjects() {
    let mut stream = stream();
    stream.subject_prefix = "orders".into();
    assert_document(&stream, &[event(&packed())]);
}

#[test]
#[should_panic(expected = "test and order-service both publish to the stream ORDERS")]
fn a_copied_service_must_get_its_own_stream() {
    let mut stream = stream();
    stream.name = "ORDERS".into();
    stream.subject_prefix = "copied_orders".into();
    assert_document(&stream, &[event(&packed())]);
}

/// Each release is this test again, in a process that has the variable and a repository of its own.
#[test]
fn update_expect_writes_a_new_field_but_refuses_a_renamed_one() {
    #[derive(Default, Serialize, ToSchema)]
    struct First {}
    #[derive(Default, Serialize, ToSchema)]
    struct Added {
        discount: Option<u32>,
    }
    #[derive(Default, Serialize, ToSchema)]
    struct Renamed {
        rebate: Option<u32>,
    }
    events!("ParcelPriced" 1: First, Added, Renamed);

    if let Ok(release) = env::var("RELEASE_UNDER_TEST") {
        let event = match release.as_str() {
            "first" => Event::of(&First::default()),
            "added" => Event::of(&Added::default()),
            _ => Event::of(&Renamed::default()),
        };
        return assert_document(&stream(), &[event]);
    }

    let repository = env::temp_dir().join(format!("contracts-{}", Uuid::new_v4()));
    let contracts = repository.join("docs/contracts");
    std::fs::create_dir_all(&contracts).unwrap();
    std::fs::write(repository.join("Cargo.lock"), "").unwrap();
    std::fs::write(contracts.join("ParcelPriced.v1.json"), "{}").unwrap();
    let path = contracts.join("test.asyncapi.json");
    let document = || std::fs::read_to_string(&path).unwrap();
    let test = |release| {
        Command::new(env::current_exe().unwrap())
            .arg("update_expect_writes_a_new_field_but_refuses_a_renamed_one")
            .arg("--nocapture")
            .current_dir(&repository)
            .env("UPDATE_EXPECT", "1")
            .env("RELEASE_UNDER_TEST", release)
            .output()
            .unwrap()
    };

    assert!(test("first").status.success());
    assert!(test("added").status.success());
    let released = document();
    assert!(released.contains("discount"));

    let refused = test("renamed");
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success());
    assert!(
        message.contains("ParcelPriced/discount is removed or renamed"),
        "{message}"
    );
    assert_eq!(document(), released);

    // The way out that the message offers for an event without a release.
    std::fs::remove_file(&path).unwrap();
    assert!(test("renamed").status.success());
    assert!(document().contains("rebate"));
    std::fs::remove_dir_all(&repository).unwrap();
}
