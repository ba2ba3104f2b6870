//! The modules of a crate form layers, so you can read each without those that come after it.

use crate::tree;

/// Each module may import only those before it. The library's main path ends with `consumer`.
const LAYERS: [(&str, &str); 5] = [
    (
        "outbox-core/src/",
        "util event config db telemetry nats outbox handler relay consumer \
         cdc recovery rebuild timeouts retention gauges runtime testing internal",
    ),
    (
        "service-kit/src/",
        "start value db config database_command telemetry health http supervisor relay service",
    ),
    (
        "outboxctl/src/",
        "format admin error connection output advice problems status timeline web commands cli",
    ),
    (
        "order-service/src/",
        "events new_order order store commands idempotency handler repair http cancel config",
    ),
    (
        "payment-service/src/",
        "events metrics orders payment store outbox charge_intent gateway settlement charge refund \
         probe http webhook operator config",
    ),
];

#[test]
fn no_module_imports_one_that_comes_after_it() {
    for (folder, layers) in LAYERS {
        let layers = Vec::from_iter(layers.split_whitespace());
        for file in tree::files().iter().filter(|it| it.path.ends_with(".rs")) {
            let path = file.path.strip_prefix(folder).unwrap_or("lib");
            let module = path.split(['/', '.']).next().unwrap();
            if ["lib", "main", "bin", "tests"].contains(&module) {
                continue;
            }
            let own = layers.iter().position(|it| *it == module);
            let above = &layers[own.unwrap_or_else(|| panic!("{module} has no layer")) + 1..];
            // A link in a comment and a path in a macro import nothing.
            for line in file.text.lines().filter(|line| !line.contains("//")) {
                let line = line.replace("$crate", "");
                let paths = line.split("crate::").skip(1);
                let mut modules = paths.flat_map(|it| match it.strip_prefix('{') {
                    Some(list) => list.split([',', ' ', '}']).collect(),
                    None => Vec::from_iter(it.split([':', ';']).next()),
                });
                assert!(
                    !modules.any(|it| above.contains(&it)),
                    "{}: {line}",
                    file.path
                );
            }
        }
    }
}
