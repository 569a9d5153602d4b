#!/bin/sh
# Deploys kubernetes.yaml, one pod at a time. If the release fails at the first pod, the script goes back if that is
# safe; otherwise it halts the rollout. Only a good deploy exits with 0.
TIMEOUT=${TIMEOUT:-900} # seconds for a pod to start, and to be compared with the others

get() { kubectl get statefulset/zconsensus -o jsonpath="{$1}"; }
# Kubernetes replaces only the pods from this number on. An exit of the script alone would not stop it.
partition() { echo "{\"spec\":{\"updateStrategy\":{\"rollingUpdate\":{\"partition\":$1}}}}"; }
hold() { kubectl patch statefulset/zconsensus -p "$(partition "$1")" >/dev/null; }
wanted_revision() {
    kubectl wait statefulset/zconsensus --for=jsonpath='{.status.observedGeneration}'="$(get .metadata.generation)" \
        >/dev/null && get .status.updateRevision
}
# Prints a line for each pod. One that is being deleted does not have "ready=True ".
pods() {
    kubectl get pods -l app=zconsensus -o jsonpath='{range .items[*]}{.metadata.name} '\
'{.metadata.labels.controller-revision-hash} '\
'ready={.status.conditions[?(@.type=="Ready")].status}{.metadata.deletionTimestamp} '\
'restarts={.status.containerStatuses[*].restartCount} exit={.status.containerStatuses[*]..exitCode} '\
'{.status..waiting.reason}{"\n"}{end}'
}
is_ready() { pods | grep -q "^zconsensus-$1 .*ready=True "; }
others_are_ready() { [ "$(pods | grep -v "^zconsensus-$last " | grep -c 'ready=True ')" = "$last" ]; }
# Asks another pod than number $n, which is the one that is being replaced.
status() {
    kubectl exec "zconsensus-$((n ? 0 : last))" -c node -- zconsensus status --config /etc/zconsensus/node.toml "$@"
}
# Until a container that has ended starts again, its log is the current one, and kubectl cannot retrieve the previous.
show_log() {
    echo "The log of $1:"
    kubectl logs "$1" -c node --tail=40 --previous 2>/dev/null | grep -v '^unable to retrieve' ||
        kubectl logs "$1" -c node --tail=40
}
end() { printf '%s\n' "" "$@"; exit 1; }

# Waits until pod $n runs $revision, and the cluster is healthy. Returns 1 if the release fails, and 2 after TIMEOUT.
await() {
    deadline=$(($(date +%s) + TIMEOUT))
    while [ "$(date +%s)" -lt $deadline ]; do
        if pods | grep -Eq " $revision .*(ready=False restarts=[1-9]|ImagePullBackOff)"; then return 1; fi
        if pods | grep -q "^zconsensus-$n $revision "; then
            report=$(status --wait --timeout 10 2>&1)
            case $? in
                0) return 0 ;;
                7) return 1 ;; # the members differ
                9) # a class has failed: this release, unless pods still have the bad one that it corrects
                    [ "$before" = 9 ] && pods | grep -v " $revision " | grep -q " $former " || return 1
                    if is_ready "$n"; then return 0; fi ;;
                *) echo "$report" | grep '^waiting' | tail -n 1 ;;
            esac
        fi
        sleep 2
    done
    return 2
}

may_go_back() {
    # The former release was good, and all other pods still run it.
    [ "$before" = 0 ] && [ "$updated" = $((last + 1)) ] && [ "$revision" != "$former" ] || return
    [ "$n" = "$last" ] && [ "$n" != 0 ] && others_are_ready || return
    # No migration has run that is not additive.
    members=$(status --json 2>/dev/null)
    echo "$members" | grep -q '"cluster_id"' && ! echo "$members" | grep -Eq '"(migrated|lacks)":\['
}

halt() {
    end "$1 The rollout is halted: Kubernetes replaces no pod below zconsensus-$n." \
        "To go on, run this script again, with a corrected image if the release is bad. No pod but zconsensus-$last" \
        "may be down then. Going back is safe unless a migration that is not additive has run, or a state machine's" \
        "new version has reached all pods. To go back:" \
        "  1. kubectl patch statefulset/zconsensus -p '$(partition $((last + 1)))'" \
        "  2. Delete the pods that have the new release, first one that is down, and the next when all are ready." \
        "  3. Run this script with the former image."
}

replicas=$(get .spec.replicas) && former=$(wanted_revision) || exit
last=$((replicas - 1)) n=$((replicas - 1)) updated=$(get .status.updatedReplicas) stopped=""
status
before=$?
if ! pods | grep -q 'ready=True' && stopped=$(pods | grep -m 1 ' exit=9 '); then
    echo "The application has stopped the cluster, so all pods are replaced at once."
    show_log "${stopped%% *}"
    n=0
elif [ $before != 0 ] && [ $before != 9 ] && { is_ready $last || ! others_are_ready; }; then
    # The last pod is replaced first, so it may be down. Code 9 is a bad release, which this deploy may correct.
    end "Nothing was deployed, because the cluster has a problem that a rollout could make worse."
fi

hold "$replicas" || exit
trap 'halt "The script was interrupted."' INT TERM
kubectl apply -f kubernetes.yaml && revision=$(wanted_revision) || halt "kubernetes.yaml was not applied."
pause=$(get .spec.minReadySeconds) || halt "Kubernetes cannot be reached."
while hold $n || halt "Kubernetes cannot be reached."; do
    # Kubernetes would wait for the first pod, which cannot get ready without the others.
    if [ -n "$stopped" ]; then kubectl delete pods -l app=zconsensus; fi
    echo "Waiting for zconsensus-$n."
    await && sleep "${pause:-0}" && await # the second look sees what calls have done meanwhile
    outcome=$?
    [ $outcome = 0 ] || break
    if [ $n = 0 ]; then
        status
        echo "The release is deployed."
        exit 0
    fi
    n=$((n - 1))
done

for pod in $(pods | grep " $revision " | cut -d ' ' -f 1); do show_log "$pod"; done
kubectl get pods -l app=zconsensus
status
[ $outcome = 1 ] || halt "The cluster was not healthy within $TIMEOUT s; raise TIMEOUT if it only needs longer."
may_go_back || halt "The release has failed, and the script cannot go back safely."
kubectl rollout undo statefulset/zconsensus && revision=$(wanted_revision) || halt "The release has failed."
# A pod that gets SIGTERM may save a wrong state, so the members have to be compared again.
await
outcome=$?
hold 0
status
[ $outcome = 0 ] || end "The release has failed, and the cluster is not healthy after the rollback." \
    "If zconsensus-$n still differs, replace its member: kubectl delete pvc/data-zconsensus-$n pod/zconsensus-$n"
end "The release has failed at zconsensus-$n, and was rolled back. kubernetes.yaml still names it."
