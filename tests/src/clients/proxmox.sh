proxmoxer() {
    bare web --vmid 100 --label env=prod --stopped >/dev/null
    plasmavmc user add switcher --role operator >/dev/null
    plasmavmc user password switcher <<<open-sesame
    VIEWER=$TOKEN OPERATOR=$(plasmavmc user token create switcher buttons --quiet) python - <<'END'
import os
from proxmoxer import ProxmoxAPI, ResourceException
from proxmoxer.tools import Tasks

def connect(user, **login):
    return ProxmoxAPI("10.77.0.11", user=f"{user}@pve", verify_ssl="ca.pem", **login)

def refusal(call):
    try:
        call()
    except ResourceException as error:
        return str(error)

viewer = connect("dashboard", token_name="homepage", token_value=os.environ["VIEWER"])
[vm] = viewer.cluster.resources.get(type="vm")
assert (vm["name"], vm["vmid"], vm["status"], vm["tags"]) == ("web", 100, "stopped", "env.prod"), vm
assert refusal(viewer.nodes(vm["node"]).qemu(100).status.start.post).startswith("403")
for login in [{"token_name": "buttons", "token_value": os.environ["OPERATOR"]}, {"password": "open-sesame"}, {"password": os.environ["OPERATOR"]}]:
    api = connect("switcher", **login)
    status = api.nodes(vm["node"]).qemu(100).status
    for action, state in [("start", "running"), ("stop", "stopped")]:
        task = Tasks.blocking_status(api, status(action).post(), polling_interval=0.1)
        assert (task["exitstatus"], status.current.get()["status"]) == ("OK", state), task
    if "password" in login:
        api._backend.auth._get_new_tokens()
    assert "does not exist" in refusal(api.nodes("h1").qemu(999).config.get)
    assert "REST API" in refusal(lambda: api.nodes("h1").qemu.post(vmid=101))
END
    plasmavmc vm start web >/dev/null
}

exporter() {
    PVE_USER=dashboard@pve PVE_TOKEN_NAME=homepage PVE_TOKEN_VALUE=$TOKEN REQUESTS_CA_BUNDLE=ca.pem \
        pve_exporter --web.listen-address 127.0.0.1:9221 >exporter.log 2>&1 &
    soon curl --silent --output /dev/null http://127.0.0.1:9221
    curl --silent --fail --output metrics 'http://127.0.0.1:9221/pve?target=10.77.0.10&cluster=1&node=1' || { cat exporter.log; false; }
    says 'pve_up.id="qemu/100". 1.0' cat metrics
    says 'pve_guest_info.*name="web"' cat metrics
    says 'pve_memory_size_bytes.id="qemu/100". 6.7108864e' cat metrics
    says '^3$' grep -c 'pve_up.id="node/h.". 1.0' metrics
}

inventory() {
    cat >my.proxmox.yml <<END
plugin: community.proxmox.proxmox
url: https://10.77.0.12:8006
user: dashboard@pve
token_id: homepage
token_secret: $TOKEN
validate_certs: false
want_facts: true
want_proxmox_nodes_ansible_host: true
END
    ansible-inventory -i my.proxmox.yml --list | jq '(.. | objects | select(has("__ansible_unsafe"))) |= .__ansible_unsafe' >listed
    says '^\[\["web"\],100,"10.77.0.11"\]$' jq -c '[.proxmox_all_running.hosts, (._meta.hostvars | .web.proxmox_vmid, .h2.ansible_host)]' listed
}
