# An example of a service in Kubernetes. The kustomization.yaml of each service gives it a name, and
# release.sh deploys it. Bring your own PostgreSQL and NATS, and create the secret.
#
# - During a rollout, each service needs about 8 pods, which together request 0.6 CPUs and 0.4 GiB, with limits of
#   6 CPUs and 4 GiB. Give a ResourceQuota more than that, because terminating pods and running audits count too.
# - migration.yaml and tools.yaml pull an image of PostgreSQL, for psql. If your cluster admits only your own registry,
#   copy that image there, and change its name in both files.
# - The pods meet the Pod Security Standard `restricted`, and run as user 65532. OpenShift, which we have not run, is
#   reported to refuse a fixed user, so there, remove the field from each manifest that `git grep -l runAsUser` lists.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [service.yaml, relay.yaml, migration.yaml, tools.yaml, outbox-audit.yaml, network.yaml, secret.yaml]
configMapGenerator:
  - name: scripts
    files: [grants.sql, psql.sh]
    options: { labels: { release-step: prepare } }
