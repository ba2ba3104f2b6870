# A drain of nodes stops one relay at a time, so each outbox always has a relay.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: relays }
spec:
  maxUnavailable: 1
  # While the broker is down, no relay is ready. That must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { part: relay } }
