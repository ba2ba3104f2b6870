#!/bin/sh
# Deploys one release: first its migrations, and only if they succeed, its programs.
#
#   deploy/kubernetes/release.sh FOLDER IMAGE:TAG
#
# FOLDER has a kustomization.yaml: that of one service, or deploy/production. The script uses kubectl's
# current context. You can run it again with the same tag, for example after you have fixed a secret.
set -eu

folder=${1:-} image=${2:-}
name=${image##*/}
tag=${name##*:}
if [ $# -ne 2 ] || [ "$tag" = "$name" ] || [ "$tag" = latest ]; then
  # Kubernetes replaces pods only if their description changes, and "latest" never changes.
  echo "usage: release.sh FOLDER IMAGE:TAG, with a new tag for each build" >&2
  exit 2
fi

# A Job cannot be changed, so each run gets a Job with a new name, such as shop-migration-1-4-0-1798761600.
suffix=$(printf %s "$tag" | tr A-Z a-z | tr -c a-z0-9 - | cut -c 1-16)-$(date +%s)
manifests=$(kubectl kustomize "$folder")
manifests=$(printf '%s\n' "$manifests" | sed \
  -e "s|image: outbox-services\$|image: $image|" \
  -e "/^    release-step: migrate\$/,/^  name: /s|^  name: .*|&-$suffix|")
case $manifests in
  *"image: $image"*) ;;
  *)
    echo "$folder has no image named outbox-services: remove images from its kustomization.yaml" >&2
    exit 2
    ;;
esac
namespace=$(printf '%s\n' "$manifests" | sed -n 's/^  namespace: //p' | head -n 1)
apps=$(printf '%s\n' "$manifests" | sed -n 's/^    app: //p' | sort -u | paste -s -d , -)

kube() { kubectl ${namespace:+--namespace "$namespace"} "$@"; }

errors=$(mktemp)
trap 'rm -f "$errors"' EXIT

# Runs a command, and repeats it for about a minute while it fails, so that a restart of the API server does not end the
# release. A passed progress deadline, and an object that is missing or invalid, end the release at once.
retry() {
  for delay in 1 2 4 8 16 32 none; do
    if output=$("$@" 2>"$errors"); then
      cat "$errors" >&2
      printf '%s\n' "$output"
      return
    fi
    cat "$errors" >&2
    if [ "$delay" = none ] || grep -q -E 'progress deadline|NotFound|is invalid' "$errors"; then
      echo "the release has stopped; see docs/releases.md#a-release-does-not-finish" >&2
      return 1
    fi
    echo "trying again in $delay s" >&2
    sleep "$delay"
  done
}

# Applies the objects whose label `release-step` fits, and prints their names.
apply() { printf '%s\n' "$manifests" | kube apply --filename - --selector "$1" --output name; }

# Prints what Kubernetes and the program itself say about one pod.
explain_pod() {
  echo "pod/$1 is not ready:"
  {
    kube get pod "$1" --output 'jsonpath={range .status..waiting}{.reason} {.message}{"\n"}{end}'
    kube get events --field-selector "type=Warning,involvedObject.name=$1" --no-headers --output custom-columns=:message
    kube logs "$1" --all-containers --ignore-errors --tail 3 --request-timeout 5s
  } 2>/dev/null | sed 's/^/    /'
}

# Explains each pod that the release may be waiting for. A pod that is shutting down is unready too, and is left out.
explain_wait() {
  # If a quota or a policy refuses a pod, there is no pod to ask. These events may be from an earlier release, so they come first.
  kube get events --field-selector reason=FailedCreate --ignore-not-found --no-headers --sort-by .lastTimestamp | tail -n 3
  kube get pods --selector "${apps:+app in ($apps),}part in (migration,service,relay,tools)" \
    --field-selector status.phase!=Succeeded,status.phase!=Failed --no-headers \
    --output 'custom-columns=:metadata.name,:status.conditions[?(@.type=="Ready")].status,:metadata.deletionTimestamp' |
    while read -r pod is_ready deleted_at; do
      if [ "$is_ready" != True ] && [ "$deleted_at" = '<none>' ]; then
        explain_pod "$pod"
      fi
    done
  echo "still waiting; if this goes on, see docs/releases.md#a-release-does-not-finish"
}

# Waits for a second. Kubernetes gives up on a broken release only after 10 or 30 minutes, and names no cause even then,
# so every 30 seconds this function also says what the release waits for. A failure to explain must not end the release.
pause() {
  sleep 1
  if [ $(($(date +%s) - explained_at)) -ge 30 ]; then
    explain_wait >&2 || true
    explained_at=$(date +%s)
  fi
}

wait_for_job() {
  echo "waiting for $1"
  # This ends, because the Job has a deadline.
  while :; do
    conditions=$(retry kube get "$1" --output 'jsonpath={.status.conditions[?(@.status=="True")].type}')
    case $conditions in
      *Complete*) return ;;
      *Failed*)
        kube logs "$1" --all-containers --ignore-errors >&2 || true
        echo "$1 has failed, so the previous release keeps serving" >&2
        exit 1
        ;;
    esac
    pause
  done
}

wait_for_rollout() {
  echo "waiting for $1"
  # This ends, because kubectl fails when the Deployment has passed its progress deadline.
  while :; do
    status=$(retry kube rollout status "$1" --watch=false)
    case $status in
      *"successfully rolled out"*) break ;;
    esac
    pause
  done
  echo "$status"
}

# A pod whose secret is missing would wait without a word.
for secret in $(printf '%s\n' "$manifests" | sed -n 's/^          secretName: //p' | sort -u); do
  retry kube get secret "$secret" >/dev/null
done

explained_at=$(date +%s)
retry apply release-step=prepare
jobs=$(retry apply release-step=migrate)
for job in $jobs; do
  wait_for_job "$job"
done

objects=$(retry apply '!release-step')
for object in $objects; do
  case $object in
    deployment.apps/*) wait_for_rollout "$object" ;;
  esac
done
