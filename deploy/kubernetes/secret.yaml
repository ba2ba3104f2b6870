# An example of the secret that you create yourself, once, as docs/deploy.md shows. Each task has a database
# role of its own (grants.sql).
#
# No release applies this file, so no release can overwrite your secret. Because of the annotation, kustomize
# only uses the file to give the pods the secret's full name, such as shop-urls.
apiVersion: v1
kind: Secret
metadata: { name: urls, annotations: { config.kubernetes.io/local-config: "true" } }
stringData:
  migrate: postgres://example_migrate:secret@postgres/example
  run: postgres://example_run:secret@postgres/example
  relay: postgres://example_relay:secret@postgres/example
  nats: nats://example-service:secret@nats
  # These three are for outboxctl.
  operate: postgres://example_operate:secret@postgres/example
  operator-nats: nats://operator:secret@nats # deploy/nats/operator.conf has the permissions
  peer: "" # the `operate` URL of the service with which this one exchanges events, if there is one
---
# You need this second secret only if one `peer` is not enough, because the hourly audit fails without the database of
# each service whose events this one consumes. Each key becomes a variable of outboxctl.
apiVersion: v1
kind: Secret
metadata: { name: peers, annotations: { config.kubernetes.io/local-config: "true" } }
stringData:
  DATABASE_URL_STOCK: postgres://stock_operate:secret@postgres/stock
  DATABASE_URL_BILLING: postgres://billing_operate:secret@postgres/billing
