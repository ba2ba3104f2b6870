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

kube() { kubectl ${namespace:+--namespace "$namespace"} "$@"; }

# Applies the objects whose label `release-step` fits, and prints their names.
apply() { printf '%s\n' "$manifests" | kube apply --filename - --selector "$1" --output name; }

wait_for_job() {
  echo "waiting for $1; if its pod does not start, see: kubectl ${namespace:+--namespace $namespace }get events"
  # This ends, because the Job has a deadline.
  while :; do
    conditions=$(kube get "$1" --output 'jsonpath={.status.conditions[?(@.status=="True")].type}')
    case $conditions in
      *Complete*) return ;;
      *Failed*)
        kube logs "$1" --all-containers --ignore-errors >&2 || true
        echo "$1 has failed, so the previous release keeps serving" >&2
        exit 1
        ;;
    esac
    sleep 1
  done
}

# A pod whose secret is missing would wait without a word.
for secret in $(printf '%s\n' "$manifests" | sed -n 's/^          secretName: //p' | sort -u); do
  kube get secret "$secret" >/dev/null
done

apply release-step=prepare
jobs=$(apply release-step=migrate)
for job in $jobs; do
  wait_for_job "$job"
done

objects=$(apply '!release-step')
for object in $objects; do
  case $object in
    deployment.apps/*) kube rollout status "$object" ;;
  esac
done
