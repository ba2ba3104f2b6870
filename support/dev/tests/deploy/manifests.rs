//! The Kubernetes example of each service fits Kubernetes' schemas.

use std::process::{Command, Output};

use test_support::{TEMPLATE, cache_folder, python_packages, service_folder, services, workspace};

#[tokio::test]
#[ignore = "needs kubectl"]
async fn the_kubernetes_example_of_each_service_is_valid() {
    let packages = python_packages().await.unwrap();
    let file = cache_folder().unwrap().join("manifests.yaml");
    for service in services()
        .unwrap()
        .iter()
        .map(String::as_str)
        .chain([TEMPLATE])
    {
        let example = workspace()
            .join(service_folder(service))
            .join("deploy/kubernetes");
        let manifests = succeed(Command::new("kubectl").arg("kustomize").arg(example));
        std::fs::write(&file, manifests.stdout).unwrap();
        let validate = ["-m", "kubernetes_validate", "--strict"];
        let text = succeed(
            Command::new("python3")
                .env("PYTHONPATH", &packages)
                .args(validate)
                .arg(&file),
        );
        let text = String::from_utf8_lossy(&text.stdout) + String::from_utf8_lossy(&text.stderr);
        assert!(text.contains(&format!("deployment/{service}")), "{text}");
    }
}

#[track_caller]
fn succeed(command: &mut Command) -> Output {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    let [out, err] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{command:?}\n{out}\n{err}");
    output
}

/// kustomize cannot include a file in a PrometheusRule, so the overlay has a copy of the rules.
#[test]
fn the_production_overlay_has_the_current_rules() {
    let rules = std::fs::read_to_string(workspace().join("deploy/prometheus/rules.yml")).unwrap();
    let mut resource = "\
# A copy of deploy/prometheus/rules.yml. After you have changed that file, write this one again with:
#   UPDATE_EXPECT=1 cargo test --workspace --test deploy rules
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: { name: services }
spec:
"
    .to_owned();
    for line in rules.lines().skip_while(|line| *line != "groups:") {
        resource += format!("  {line}").trim_end();
        resource += "\n";
    }
    expect_test::expect_file![workspace().join("deploy/production/rules.yaml")]
        .assert_eq(&resource);
}

/// PostgreSQL allows 100 connections by default, and keeps three of them for superusers.
#[test]
fn both_services_fit_on_a_default_server_during_a_rolling_deploy() {
    let number = |file: &str, key: &str| -> u32 {
        let path = workspace().join("deploy/kubernetes").join(file);
        let manifest = std::fs::read_to_string(path).unwrap();
        let (_, rest) = manifest.split_once(key).expect(key);
        let digits = rest.split(|c: char| !c.is_ascii_digit()).next();
        digits.unwrap().parse().unwrap()
    };
    // An old pod stops slowly, so each may still have its connections when the last new one has started.
    let instances = 2 * number("service.yaml", "replicas: ");
    let pool = number("service.yaml", "DATABASE_POOL, value: \"");
    let relays = number("relay.yaml", "replicas: ") + number("relay.yaml", "maxSurge: ");

    let connections = 2 * (instances * pool + relays * 4);

    assert!(connections <= 97, "{connections}");
}

/// Traefik gives an Ingress to all its entry points, even if the Ingress has a certificate.
#[test]
fn the_ingress_names_only_the_entry_point_for_https() {
    let path = workspace().join("deploy/production/ingress.yaml");
    let ingress = std::fs::read_to_string(path).unwrap();
    let lines: Vec<&str> = ingress.lines().map(str::trim).collect();
    for line in [
        "ingressClassName: traefik",
        "traefik.ingress.kubernetes.io/router.entrypoints: websecure",
    ] {
        assert!(lines.contains(&line), "the Ingress lacks {line}");
    }
}
