use std::collections::HashMap;

use serde::Serialize;
use utoipa::ToSchema;
use uuid::Uuid;

use super::{contract_of, event, events, packed};
use crate::catalog::Contract;
use crate::contracts::changes::breaking;

/// The contract of the event `Priced` with these fields, whose example has only defaults.
macro_rules! priced {
    ($($fields:tt)*) => {{
        #[derive(Default, Serialize, ToSchema)]
        struct Priced { $($fields)* }
        events!("Priced" 1: Priced);
        contract_of(&[event(&Priced::default())])
    }};
}

#[track_caller]
fn assert_changes(old: &Contract, new: &Contract, expected: &[&str]) {
    assert_eq!(Vec::from_iter(breaking(old, new)), expected);
}

#[derive(Default, Serialize, ToSchema)]
struct Line {
    sku: String,
    discount: Option<u32>,
}

#[derive(Default, Serialize, ToSchema)]
struct RenamedStruct {
    /// A comment.
    discount: Option<u64>,
    #[serde(rename = "sku")]
    article: String,
    added: Option<bool>,
}

#[derive(Default, Serialize, ToSchema)]
struct RenamedField {
    sku: String,
    rebate: Option<u32>,
}

/// Has the struct in each kind of place.
macro_rules! containers_of {
    ($line:ident) => {{
        #[derive(Serialize, ToSchema)]
        enum External {
            Nothing,
            One($line),
        }
        #[derive(Serialize, ToSchema)]
        #[serde(tag = "kind")]
        enum Internal {
            Nothing,
            One($line),
        }
        priced! {
            #[serde(flatten)]
            flattened: $line,
            external: Option<External>,
            /// A comment, which utoipa puts into an `allOf`.
            #[schema(inline)]
            inline: $line,
            internal: Option<Internal>,
            list: Vec<$line>,
            map: HashMap<String, $line>,
            optional: Option<$line>,
            pair: (u8, $line),
        }
    }};
}

#[test]
fn a_renamed_field_is_found_wherever_its_struct_is() {
    assert_changes(
        &containers_of!(Line),
        &containers_of!(RenamedField),
        &[
            "Priced/discount is removed or renamed",
            "Priced/external/One/discount is removed or renamed",
            "Priced/inline/discount is removed or renamed",
            "Priced/internal/discount is removed or renamed",
            "Priced/list/*/discount is removed or renamed",
            "Priced/map/*/discount is removed or renamed",
            "Priced/optional/discount is removed or renamed",
            "Priced/pair/1/discount is removed or renamed",
        ],
    );
}

#[test]
fn rust_names_comments_wider_numbers_and_new_fields_may_change() {
    assert_changes(&containers_of!(Line), &containers_of!(RenamedStruct), &[]);
}

#[test]
fn fields_may_move_into_a_flattened_struct_or_a_newtype() {
    #[derive(Default, Serialize, ToSchema)]
    struct Name(String);
    let old = priced! { name: String, sku: String, discount: Option<u32> };
    let new = priced! { name: Name, #[serde(flatten)] line: Line };
    assert_changes(&old, &new, &[]);
    assert_changes(&new, &old, &[]);
}

#[test]
fn a_field_keeps_its_type_and_stays_optional_or_required() {
    let old = priced! { a: Option<u32>, b: u32, c: Option<u32>, d: Option<Uuid>, e: Vec<u32> };
    let new =
        priced! { a: Option<f64>, b: Option<u32>, c: u32, d: Option<String>, e: Vec<Option<u32>> };
    assert_changes(
        &old,
        &new,
        &[
            "Priced/a was integer or null, and is now null or number",
            "Priced/b has become optional",
            "Priced/c has become required, but old events lack it",
            "Priced/d has lost the format \"uuid\"",
            "Priced/e/* was integer, and is now integer or null",
        ],
    );
}

#[test]
fn an_optional_field_may_be_left_out_instead_of_null() {
    let new = priced! {
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(nullable = false)]
        line: Option<Line>
    };
    assert_changes(&priced! { line: Option<Line> }, &new, &[]);
}

#[test]
fn an_enum_may_gain_and_reorder_values_but_not_lose_one() {
    #[derive(Serialize, ToSchema)]
    enum Two {
        Air,
        Sea,
    }
    #[derive(Serialize, ToSchema)]
    enum Three {
        Sea,
        Rail,
        Air,
    }
    let two = priced! { by: Option<Two> };
    let three = priced! { by: Option<Three> };
    assert_changes(&two, &three, &[]);
    assert_changes(&three, &two, &["Priced/by has lost the value \"Rail\""]);
}

#[test]
fn a_struct_may_contain_itself() {
    #[derive(Serialize, ToSchema)]
    struct Crate {
        label: Option<String>,
        #[schema(no_recursion)]
        inner: Vec<Crate>,
    }
    #[derive(Serialize, ToSchema)]
    struct Unlabelled {
        #[schema(no_recursion)]
        inner: Vec<Unlabelled>,
    }
    assert_changes(
        &priced! { outer: Vec<Crate> },
        &priced! { outer: Vec<Unlabelled> },
        &["Priced/outer/*/label is removed or renamed"],
    );
}

#[test]
fn a_new_version_may_have_other_fields() {
    #[derive(Serialize, ToSchema)]
    struct Packed {}
    events!("ParcelPacked" 3: Packed);
    let old = contract_of(&[event(&packed())]);
    assert_changes(&old, &contract_of(&[event(&Packed {})]), &[]);
}

#[test]
fn an_event_keeps_its_aggregate_and_its_subject() {
    let old = contract_of(&[event(&packed())]);
    let renamed = |from, to| {
        let document = old.document.to_string().replace(from, to);
        Contract::parse(document.parse().unwrap()).unwrap()
    };
    let new = renamed("\"parcel\"", "\"box\"");
    assert_changes(&old, &new, &["AGGREGATE of ParcelPacked was parcel"]);
    let stream = format!("the stream was {:?}", old.stream);
    assert_changes(&old, &renamed("\"parcels", "\"boxes"), &[&stream]);
}
