use proptest::prelude::*;

use crate::fuzzing;

/// Fragments that make random input resemble HTTP.
const PIECES: &[&str] = &[
    "/",
    "/a",
    "%",
    "%2F",
    "%2e",
    "%25",
    "%00",
    ".",
    "..",
    "+",
    "#",
    "?",
    ";",
    "\\",
    " ",
    ":",
    "ü",
    "\n",
    "\r",
    "1",
    "99999999999999999999",
    "307",
    "429",
    "http://a",
    "http://b",
    "@",
    "host",
    "\nlocation:",
    "\nretry-after:",
    "\ndate:",
    "Sun, 06 Nov 1994 08:49:37 GMT",
    "\nauthorization:",
    "Basic ",
    "Bearer ",
    "YTpi",
    "\nconnection:",
    "\ngateway.a:",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    /// Runs the checks of the fuzz targets.
    #[test]
    fn odd_input_is_contained(
        pieces in prop::collection::vec(prop::sample::select(PIECES), 0..10),
        noise in prop::collection::vec(any::<u8>(), 0..2),
    ) {
        let data = [pieces.concat().into_bytes(), noise].concat();
        fuzzing::http_request(&data);
        fuzzing::http_response(&data);
        fuzzing::http_message(&data);
    }
}
