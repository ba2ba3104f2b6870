//! The JSON of dates and times in a service, as `docs/events.md` describes it.

use serde::{Deserialize, Serialize};
use serde_json::json;
use time::macros::{date, datetime, time};
use time::{Date, OffsetDateTime, Time};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct RoomBooked {
    arrival: Date,
    check_in: Time,
    #[serde(with = "time::serde::rfc3339")]
    booked_at: OffsetDateTime,
}

#[test]
fn dates_and_times_are_iso_8601() {
    let event = RoomBooked {
        arrival: date!(2027 - 06 - 01),
        check_in: time!(14:30),
        booked_at: datetime!(2027-01-05 09:00 UTC),
    };
    let json = json!({
        "arrival": "2027-06-01",
        "check_in": "14:30:00.0",
        "booked_at": "2027-01-05T09:00:00Z",
    });
    assert_eq!(json!(event), json);
    assert_eq!(RoomBooked::deserialize(json).unwrap(), event);
}

#[test]
fn a_date_in_an_event_of_an_older_release_is_still_read() {
    let arrival: Date = serde_json::from_str("[2027,152]").unwrap();
    assert_eq!(arrival, date!(2027 - 06 - 01));
}
