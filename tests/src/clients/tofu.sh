apply() { tofu apply -auto-approve -no-color "$@"; }
plan_is_empty() { says 'No changes' tofu plan -detailed-exitcode -no-color; }

prefer_h2() {
    plan_is_empty
    soon says 2 field shop '.replication.in_sync | length'
    [[ $(field shop .host) == h2 ]] || plasmavmc vm migrate shop h2 >/dev/null
    soon says '^true 2$' field shop '"\(.leased) \(.replication.in_sync | length)"'
    says '0 changed' apply
    says 'host += "h2"' tofu state show -no-color plasmavmc_vm.shop
    field shop .id >id
}

# The host that it asks first is the dead one.
failover() {
    PLASMAVMC_URL=https://10.77.0.11:50051,$PLASMAVMC_URL
    soon says '^running h[13]$' field shop '"\(.state) \(.host)"'
    plan_is_empty
}

change() {
    sed -i 's/= 256/= 320/' main.tf
    says 'next start of the VM: memory_mb' tofu plan -no-color
    sed -i 's/= 320/= 320\n  machine = "q35"/; /labels/d' main.tf
    sed -i 's/\(nics *= \[\)/\1{ name = "first", named = "private" }, /' main.tf
    sed -i 's/size_mb = 1024 }/&, { name = "data", size_mb = 8 }/' main.tf
    says '0 added, 1 changed, 0 destroyed' apply
    says "^$(<id) 320 0 2$" field shop '"\(.id) \(.spec.memory_mb) \(.spec.labels | length) \(.spec.nics | length)"'
    plan_is_empty

    soon says next-start field shop '.conditions[].name'
    sed -i 's/= 320/= 320\n  restart_to_apply = true/' main.tf
    says 'will be restarted' tofu plan -no-color
    # Its image does not boot, so a restart is refused: the provider has asked for one.
    refuses 'AGENT_' apply
    sed -i '/restart_to_apply/d' main.tf

    local edit plan
    cp main.tf kept
    while IFS='|' read -r edit plan; do
        sed "$edit" kept >main.tf
        says "$plan" tofu plan -no-color
    done <<'END'
s/"data"/"more"/|loses its disk data
s/"data"/"more"/; s/= 320/&\n  notes = timestamp()/|loses its disk data
s/\({ name = "first"[^}]*}\), \(.*\)]/\2, \1]/|1 to change
s,name = "alpine",&\n  url = "https://other.example/a.qcow2",|alpine must be replaced
END
    mv kept main.tf
}

truth() {
    sed -i 's/cloud_init = {}/cloud_init = { password_hash = "$6$a$b" }/' main.tf
    says '1 changed' apply
    says 'a.b' plasmavmc kv list /vms/
    sed -i 's/cloud_init = .*/cloud_init = {}/' main.tf
    says 'keeps its password' apply
    refuses '' says '6.a.b' plasmavmc kv list /vms/
    plan_is_empty

    plasmavmc user add tenant --role operator --only team=a --max-memory 400M >/dev/null
    plasmavmc vm update shop --label team=a >/dev/null
    says 'tenant loses this VM' tofu plan -no-color
    mkdir tenant; cp -r .terraform* tenant
    { sed '/^resource/,$d' main.tf; echo 'resource "plasmavmc_vm" "big" {'; printf '%s\n' 'name = "big"' 'vcpus = 1' 'memory_mb = 256' '}'; } >tenant/main.tf
    PLASMAVMC_TOKEN=$(plasmavmc user token create tenant plan --quiet) says 'would refuse this VM' tofu -chdir=tenant plan -no-color
    says '1 changed' apply
}

conflict() {
    sed -i 's/= 320/= 384/' main.tf
    tofu plan -out saved >/dev/null
    plasmavmc vm update shop --label by=hand >/dev/null
    refuses STALE_GENERATION tofu apply -no-color saved
    says '^320$' field shop .spec.memory_mb
    says '"by" = "hand" -> null' tofu plan -no-color
    says '1 changed' apply
    sed -i 's/size_mb = 1024/size_mb = 512/' main.tf
    says 'would refuse this change' tofu plan -no-color
    refuses 'size_mb' apply
    sed -i 's/size_mb = 512/size_mb = 1024/' main.tf
    plan_is_empty
}

import() {
    rm terraform.tfstate*
    refuses 'already exists in the cluster: import it' apply
    rm -f terraform.tfstate*
    # An import has the order of the cluster.
    sed -i 's/\({ name = "first"[^}]*}\), \(.*\)]/\2, \1]/' main.tf
    tofu import plasmavmc_image.alpine alpine >/dev/null
    tofu import plasmavmc_network.shop shop >/dev/null
    tofu import plasmavmc_vm.shop shop >/dev/null
    plan_is_empty
}

destroy() {
    says '3 destroyed' tofu destroy -auto-approve -no-color
    refuses '' says 'shop|alpine' sh -c 'plasmavmc vm list; plasmavmc network list; plasmavmc image list'
}
