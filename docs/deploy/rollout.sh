#!/bin/sh
# Deploys kubernetes.yaml, and goes back if its release fails and that is safe. Only a good deploy exits with 0.
status() { kubectl exec zconsensus-0 -- zconsensus status --config /etc/zconsensus/node.toml "$@"; }
# A start takes longer with more data. So the timeout is for one pod, and starts again if a further one was replaced.
rollout() {
    replaced=1
    until kubectl rollout status statefulset/zconsensus --timeout="${TIMEOUT:-5m}"; do
        earlier=$replaced
        replaced=$(kubectl get statefulset/zconsensus -o jsonpath='{.status.updatedReplicas}')
        [ "${replaced:-0}" -gt "$earlier" ] || return
    done
}
# The last pod is replaced first, so it may be down, as after an image that does not start.
others_are_ready() {
    kubectl wait --for=condition=Ready --timeout=0 $(kubectl get pods -l app=zconsensus -o name | sed '$d')
}

# With another member down, the rollout could stop a second one. Code 9 is a bad release, which this deploy may fix.
status
before=$?
[ $before = 0 ] || [ $before = 9 ] || { [ $before = 14 ] && others_are_ready; } || exit $before

kubectl apply -f kubernetes.yaml || exit
# A failed release that no other can replace is ready, so Kubernetes alone may miss it.
rollout && status --wait --timeout 300 && exit 0

status # says what is wrong, and what to do
members=$(status --json)
[ $? != 14 ] || others_are_ready || exit 1
reports() { printf '%s' "$members" | grep -q "\"$1\":[\"[]"; }
# Never go back to a bad release, or behind a migration that is not additive.
if [ $before = 0 ] && reports failure && ! reports migrated && ! reports lacks; then
    kubectl rollout undo statefulset/zconsensus && rollout
fi
exit 1
