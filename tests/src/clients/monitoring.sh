query() { promtool query instant http://127.0.0.1:9090 "$1"; }

prometheus_scrapes() {
    local host
    bare web >/dev/null
    prometheus --config.file prometheus.yml --web.listen-address 127.0.0.1:9090 >prometheus.log 2>&1 &
    soon says '=> 3 ' query 'sum(up)'
    soon says '=> 1 ' query 'count(plasmavmc_vm_cpu_ratio{vm="web"})'
    for host in 10 11 12; do
        curl --silent --fail --cacert ca.pem -H "Authorization: Bearer $(<token)" https://10.77.0.$host:50051/metrics | promtool check metrics
    done
    # A rule with a misspelt metric would never fire.
    for metric in $(grep -oE '(plasmavmc|chainfire)_[a-z_]+' prometheus-rules.yml); do
        grep -q "^| .${metric%_bucket}. " "$SOURCES/docs/reference/metrics.md"
    done
}

ntfy_and_heartbeat() {
    export NTFY_AUTH_FILE=$PWD/users.db NTFY_AUTH_DEFAULT_ACCESS=deny-all
    touch "$NTFY_AUTH_FILE"
    NTFY_PASSWORD=se/cret ntfy user add --role admin me >/dev/null 2>&1
    ntfy serve --listen-http :2586 >ntfy.log 2>&1 &
    python -m http.server 8080 >/dev/null 2>monitor.log &
    soon curl --silent --output /dev/null http://127.0.0.1:2586
    soon curl --silent --output /dev/null http://127.0.0.1:8080
    plasmavmc alert ntfy http://10.77.0.13:2586/vms >/dev/null
    refuses 'ntfy failed: HTTP status 403' plasmavmc alert test
    plasmavmc alert ntfy http://me:se%2Fcret@10.77.0.13:2586/vms >/dev/null
    plasmavmc alert test
    says '"title":"PlasmaVMC on h.*"message":"this is a test alert' curl --silent 'http://me:se%2Fcret@127.0.0.1:2586/vms/json?poll=1'
    plasmavmc alert heartbeat http://10.77.0.13:8080/missing >/dev/null
    soon says 'the heartbeat failed: HTTP status 404' plasmavmc alert show
    plasmavmc alert heartbeat 'http://10.77.0.13:8080/?alive' >/dev/null
    soon says 'GET /.alive HTTP/1.1" 200' cat monitor.log
    refuses '' says problem plasmavmc alert show
}
