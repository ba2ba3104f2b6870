use std::collections::HashMap;

use outbox_core::internal::View;
use outbox_core::{DomainEvent, Handler, HandlerError, Handlers, Received, Transaction};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use utoipa::ToSchema;
use uuid::Uuid;

use super::{Address, Packed, contract_of, event, events, packed};
use crate::catalog::Contract;
use crate::contracts::consumer::assert_fits;
use crate::contracts::fields;

struct NoEffect;

impl<E: Sync> Handler<E> for NoEffect {
    async fn handle(&self, _: &mut Transaction, _: &Received<E>) -> Result<(), HandlerError> {
        Ok(())
    }
}

fn on<E: DomainEvent + DeserializeOwned + Send + Sync + 'static>() -> Handlers {
    Handlers::new().on::<E>(NoEffect).ignoring(&[])
}

fn contract() -> Contract {
    contract_of(&[event(&packed())])
}

fn check(handlers: &Handlers) {
    assert_fits(&contract(), handlers, &[]);
}

#[derive(Deserialize)]
struct Version1 {
    parcel_id: uuid::Uuid,
}

#[derive(Deserialize)]
struct NeedsAddress {
    address: Address,
}

#[derive(Deserialize)]
enum OnlyStandard {
    Standard,
}

#[derive(Deserialize)]
struct KnowsOneSpeed {
    speed: OnlyStandard,
}

#[derive(Deserialize)]
struct Misspelt {
    adress: Option<Address>,
}

#[derive(Deserialize)]
struct Paked {}

events!("ParcelPacked" 1: Version1);
events!("ParcelPacked" 2: NeedsAddress, KnowsOneSpeed, Misspelt);
events!("ParcelPaked" 2: Paked);

#[test]
fn a_view_reads_booleans_floats_arrays_and_optional_structs() {
    check(&on::<Packed>());
}

#[test]
fn a_view_of_a_retired_version_reads_its_golden_file() {
    check(&on::<Version1>().on::<Packed>(NoEffect));
}

#[test]
#[should_panic(expected = "publishes version 2 of ParcelPacked, which has no handler")]
fn the_published_version_needs_a_handler() {
    check(&on::<Version1>().ignoring_others());
}

#[test]
#[should_panic(expected = "write an example of it into docs/contracts/ParcelPacked.v9.json")]
fn a_view_of_a_coming_version_needs_a_golden_file() {
    #[derive(Deserialize)]
    struct Version9 {}
    events!("ParcelPacked" 9: Version9);
    check(&on::<Packed>().on::<Version9>(NoEffect));
}

#[test]
#[should_panic(expected = "AGGREGATE of ParcelPacked differs from the contract")]
fn a_view_must_name_the_aggregate_of_the_contract() {
    #[derive(Deserialize)]
    struct Plural {}
    impl DomainEvent for Plural {
        const AGGREGATE: &'static str = "parcels";
        const TYPE: &'static str = "ParcelPacked";
        const VERSION: u32 = 2;
    }
    check(&on::<Plural>());
}

#[test]
#[should_panic(expected = "does not publish ParcelPaked")]
fn a_view_must_name_a_type_of_the_contract() {
    check(&on::<Paked>());
}

#[test]
#[should_panic(expected = "two handlers have the TYPE ParcelPacked and the VERSION 2")]
fn a_copied_view_must_get_its_own_type() {
    #[derive(Deserialize)]
    struct Unpacked {}
    events!("ParcelPacked" 2: Unpacked);
    check(&on::<Packed>().on::<Unpacked>(NoEffect));
}

#[test]
#[should_panic(expected = "missing field `address`")]
fn a_view_must_not_require_an_optional_field() {
    check(&on::<NeedsAddress>());
}

#[test]
#[should_panic(expected = r#"at "speed": "Express": unknown variant `Express`"#)]
fn a_view_must_know_every_variant() {
    check(&on::<KnowsOneSpeed>());
}

#[test]
#[should_panic(expected = "does not publish the field ParcelPacked/adress")]
fn a_misspelt_optional_field_is_named() {
    check(&on::<Misspelt>());
}

#[test]
fn a_consumer_may_say_that_it_is_ahead_of_the_contract() {
    let handlers = on::<Misspelt>().on::<Paked>(NoEffect);
    let unpublished = ["ParcelPaked", "ParcelPacked/adress"];
    assert_fits(&contract(), &handlers, &unpublished);
}

#[derive(Serialize, ToSchema)]
struct Lost {}
events!("ParcelLost" 1: Lost);

fn check_with_a_new_event(handlers: &Handlers) {
    let contract = contract_of(&[event(&packed()), event(&Lost {})]);
    assert_fits(&contract, handlers, &[]);
}

#[test]
#[should_panic(expected = r#"add .ignoring(&["ParcelLost"]) to your handlers"#)]
fn a_new_event_must_be_handled_or_ignored() {
    check_with_a_new_event(&on::<Packed>());
}

#[test]
#[should_panic(expected = r#"Your list has ["ParcelLots"], which the contract lacks"#)]
fn a_misspelt_ignored_type_is_named() {
    check_with_a_new_event(&on::<Packed>().ignoring(&["ParcelLots"]));
}

#[test]
fn an_event_may_be_ignored_by_name_or_by_the_wildcard() {
    check_with_a_new_event(&on::<Packed>().ignoring(&["ParcelLost", "ParcelRetired"]));
    check_with_a_new_event(&on::<Packed>().ignoring_others());
}

#[derive(Default, Serialize, Deserialize, ToSchema)]
struct Line {
    discount: Option<u32>,
}

#[derive(Serialize, ToSchema)]
enum Offer {
    Nothing,
    Line(Line),
    Fields { discount: Option<u32> },
}

#[derive(Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind")]
enum Payer {
    Sender { account: String },
    Recipient { phone: Option<String> },
}

#[derive(PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
enum Leg {
    Out,
    Back,
}

#[derive(Serialize, Deserialize, ToSchema)]
struct Crate {
    label: Option<String>,
    #[schema(no_recursion)]
    inner: Vec<Crate>,
}

/// The example has only defaults, so it shows none of the nested structs.
#[derive(Default, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Priced {
    unit_price: u32,
    #[serde(flatten)]
    flattened: Line,
    first: Option<Line>,
    lines: Vec<Line>,
    names: HashMap<String, Line>,
    numbers: HashMap<u32, Line>,
    ids: HashMap<Uuid, Line>,
    legs: HashMap<Leg, Line>,
    offer: Option<Offer>,
    payer: Option<Payer>,
    outer: Option<Crate>,
    anything: Value,
}
events!("Priced" 1: Priced);

/// The fields that `Priced` lacks, of a view with these attributes and fields.
macro_rules! unknown {
    ($(#[$attribute:meta])* { $($fields:tt)* }) => {{
        #[derive(Deserialize)]
        $(#[$attribute])*
        struct Local { $($fields)* }
        events!("Priced" 1: Local);
        let contract = contract_of(&[event(&Priced::default())]);
        let message = contract.messages().next().unwrap();
        Vec::from_iter(fields::unknown(&contract, &message, &View::of::<Local>()).into_keys())
    }};
}

#[derive(Deserialize)]
struct Typo {
    #[serde(default)]
    dicount: u32,
}

#[test]
fn a_misspelt_field_is_found_wherever_its_struct_is() {
    #[derive(Deserialize)]
    struct Newtype(Box<Typo>);
    #[derive(Deserialize)]
    enum Offer {
        Line(Typo),
        Fields { dicount: Option<u32> },
    }
    #[derive(Deserialize)]
    struct InnerCrate {
        lable: Option<String>,
    }
    #[derive(Deserialize)]
    struct OuterCrate {
        inner: Vec<InnerCrate>,
    }
    fn checked<'de, D: Deserializer<'de>>(lines: D) -> Result<Vec<Typo>, D::Error> {
        Vec::deserialize(lines)
    }
    let unknown = unknown!({
        first: Option<Newtype>,
        #[serde(deserialize_with = "checked")]
        lines: Vec<Typo>,
        names: HashMap<String, Typo>,
        numbers: HashMap<u32, Typo>,
        ids: HashMap<Uuid, Typo>,
        legs: HashMap<Leg, Typo>,
        offer: Option<Offer>,
        outer: Option<OuterCrate>,
    });
    let expected = [
        "Priced/first/dicount",
        "Priced/ids/*/dicount",
        "Priced/legs/*/dicount",
        "Priced/lines/*/dicount",
        "Priced/names/*/dicount",
        "Priced/numbers/*/dicount",
        "Priced/offer/Fields/dicount",
        "Priced/offer/Line/dicount",
        "Priced/outer/inner/*/lable",
    ];
    assert_eq!(unknown, expected);
}

#[test]
fn a_field_is_compared_under_the_name_that_serde_reads() {
    let forgotten = unknown!({ #[serde(default)] unit_price: u32 });
    assert_eq!(forgotten, ["Priced/unit_price"]);
    let renamed = unknown!(#[serde(rename_all = "camelCase")] {
        unit_price: u32,
        #[serde(rename = "discount")]
        rebate: Option<u32>,
        #[serde(skip)]
        local: u32,
    });
    assert_eq!(renamed, [""; 0]);
}

#[test]
fn one_of_the_aliases_of_a_field_is_enough() {
    let unknown = unknown!({
        #[serde(alias = "discount", alias = "bonus")]
        rebate: Option<u32>,
        #[serde(alias = "earliest")]
        first: Option<Line>,
        #[serde(alias = "unit_prize")]
        price: Option<u32>,
    });
    assert_eq!(unknown, ["Priced/price"]);
}

#[test]
fn a_view_may_have_another_structure_than_its_event() {
    #[derive(Deserialize)]
    struct AnyPayer {
        kind: String,
        account: Option<String>,
        phone: Option<String>,
    }
    let plain = unknown!({
        first: Value,
        lines: Vec<HashMap<String, Value>>,
        names: Typo,
        anything: Option<Typo>,
        payer: Option<AnyPayer>,
        outer: Option<Crate>,
    });
    assert_eq!(plain, [""; 0]);
    let flattened = unknown!({
        #[serde(flatten)]
        line: Line,
        payer: Option<Payer>,
    });
    assert_eq!(flattened, [""; 0]);
}
