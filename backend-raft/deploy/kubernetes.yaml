# A Raft group of three members. See "Running it" in backend-raft/README.md.
#
#   kubectl create secret generic raft-tls --from-file=ca.pem --from-file=node-1.pem --from-file=node-1.key …
#   kubectl apply -f kubernetes.yaml
#
# Every pod can read all three members' keys, so an attacker who takes over one can impersonate every member. If that is
# not acceptable, run the members on separate hosts (raft-node.service).
apiVersion: v1
kind: Service
metadata:
  name: raft
  labels: { app: raft }
spec:
  # Headless, and published before pods are ready: members must find each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: raft }
  ports:
    - { name: raft, port: 7001, targetPort: raft }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: raft
data:
  # The ids of the members in raft-0, raft-1 and so on. A pod whose volume was lost gets the next free one.
  ids: "1 2 3"
  # The cluster's name, which is also the suffix of the names in its certificates.
  cluster: "election"
  # Use "wan" between regions. All members and clients need the same profile: put profile=wan in the URLs of your
  # clients first, then change it here and restart all pods.
  profile: "default"
  # `raft.sh run` starts this pod's member, `raft.sh ready` is its readiness probe, and `raft.sh admin
  # COMMAND …` does what `raft-node COMMAND URL …` does: kubectl exec raft-0 -- sh /etc/raft/raft.sh admin status
  raft.sh: |
    cd "${0%/*}"
    members=
    place=0
    for id in $(cat ids); do
      members="$members,$id@raft-$place.raft:7001"
      [ "$place" != "${HOSTNAME##*-}" ] || own=$id
      place=$((place + 1))
    done
    : "${own:?ids has none for $HOSTNAME}"
    tls="cluster=$(cat cluster)&ca=/tls/ca.pem&cert=/tls/node-$own.pem&key=/tls/node-$own.key"
    profile="profile=$(cat profile)"
    # The first three form the group. Later members ask to join.
    join=
    [ "$own" -le 3 ] || join="&join=yes"
    case $1 in
      run)
        member="node=$own&data=/data/node-$own&listen=0.0.0.0:7001$join"
        exec raft-node run --metrics 0.0.0.0:9464 "rafts://${members#,}?$member&$profile&$tls" ;;
      ready)
        exec raft-node status --member "$own" "rafts://${members#,}?timeout=2s&$tls" ;;
      admin)
        command=$2
        shift 2
        exec raft-node "$command" "rafts://${members#,}?$tls" "$@" ;;
    esac
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raft
spec:
  # One at a time: two of three are a majority.
  maxUnavailable: 1
  selector:
    matchLabels: { app: raft }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raft
spec:
  serviceName: raft
  replicas: 3
  # The group forms only when all members are up, so start them together. Upgrades still go one by one.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: raft }
  template:
    metadata:
      labels: { app: raft }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
    spec:
      # SIGTERM hands the Raft leadership over first.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          # Two members on one host are lost together, and with them the majority.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: raft }
      containers:
        - name: raft-node
          # Your own image, with `raft-node` (built with `--features cli,prometheus`), `sh` and `cat`.
          image: registry.example.org/raft-node:0.1.0
          command: [/bin/sh, /etc/raft/raft.sh, run]
          env:
            - { name: RUST_LOG, value: "info,rustls=error" }
          ports:
            - { name: raft, containerPort: 7001 }
            - { name: metrics, containerPort: 9464 }
          # No liveness probe: a failed member exits by itself, and a slow one must not be killed.
          readinessProbe:
            exec: { command: [/bin/sh, /etc/raft/raft.sh, ready] }
            periodSeconds: 5
            timeoutSeconds: 5
          # The default timings tolerate a CPU limit. Set none with shorter ones, such as profile=fast.
          resources:
            requests: { cpu: 250m, memory: 128Mi }
            # The state can reach 256 MiB (see "Limits"), and takes three times that during a snapshot.
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tls, mountPath: /tls, readOnly: true }
            - { name: script, mountPath: /etc/raft, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: raft-tls, defaultMode: 0440 }
        - name: script
          configMap: { name: raft }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 2Gi }
