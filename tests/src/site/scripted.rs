//! The cases that are sequences of commands.

use anyhow::Result;
use serde_json::{Value, json};

use super::Sites;
use super::frequent::ask_worker;
use crate::lab::machine::guest_dir;

/// Defines `micro NAME FLAGS...` for a script.
fn micro() -> Result<String> {
    Ok(format!(
        "micro() {{ plasmavmc vm create \"$@\" --vcpus 1 --memory 128M --kernel {0}/kernel --initrd {0}/initrd \
         --cmdline \"$(<{0}/cmdline) micro.do=serve\" --disk pool=default,size=16M --wait=agent; }}\n",
        guest_dir("micro")?.display()
    ))
}

pub async fn commands(sites: &Sites<'_>) -> Result<Value> {
    sites.at_home(
        "tiny db; plasmavmc vm create router --vcpus 1 --memory 64M --agent none --depends-on db
         ip link add br7 up type bridge; soon plasmavmc vm create wired --vcpus 1 --memory 64M --nic bridge=br7 --stopped
         plasmavmc vm create big --vcpus 1 --memory $(($(grep -oP 'MemTotal: +\\K[0-9]+' /proc/meminfo) / 2048))M --stopped
         plasmavmc backup target update far --upload-limit 10; says 'append-only, off-site, up to 10' plasmavmc backup target list
         plasmavmc backup plan set nightly --no-test; soon says 'would cost the last' plasmavmc cluster status",
    ).await?;
    sites
        .far_away(
            r#"fingerprint >before; take="plasmavmc backup take-over --from $LAB/repo --key-file"
         refuses 'big cannot be restored.*needs [0-9]+ MiB' $take key --cluster-is-dead
         refuses 'wired cannot be restored.*br7' $take key --cluster-is-dead --except big
         rest='--except big --except wired'; take=${take/--from/$rest --from}
         refuses 'wrong key' $take - <<<wrong
         refuses 'belongs to the cluster of host h1' $take key
         refuses 'first backup arrived' $take key --at 2h --cluster-is-dead
         tiny db --stopped; refuses 'VM db already exists' $take key --cluster-is-dead; plasmavmc vm delete db
         says 'restores backup plan nightly' $take key --dry-run
         says "db: it starts only on a host that has the file $LAB/kernel" $take key --dry-run
         says 'no backup targets' plasmavmc backup target list
         plasmavmc backup target add home $LAB/repo --key-file key
         refuses 'take it over' plasmavmc backup restore db
         refuses 'only its owner' plasmavmc backup delete $(ls repo/snapshots | head -1)
         diff before <(fingerprint)
         plasmavmc backup take-over $rest --cluster-is-dead; is db running; is router running
         says 'in this cluster already' plasmavmc backup take-over $rest
         soon says '^db +home +nightly .* old' plasmavmc backup status"#,
        )
        .await?;
    sites
        .at_home(
            "refuses 'belongs to the cluster of host h2' plasmavmc backup create db; soon is db paused
         refuses 'was taken over' plasmavmc vm resume db; says 'nothing was deleted' plasmavmc cluster status",
        )
        .await?;
    sites
        .far_away("plasmavmc backup hand-over db; refuses 'was handed over' plasmavmc vm start db")
        .await?;
    sites
        .at_home(
            "refuses 'may be outdated' plasmavmc backup reclaim db
         plasmavmc backup take-over db --copy-first; is db running; says undo plasmavmc vm snapshot list db
         plasmavmc backup hand-over db; plasmavmc backup reclaim db; is db running; plasmavmc backup create db",
        )
        .await?;
    sites
        .far_away("refuses 'may still run there' plasmavmc backup take-over db")
        .await?;
    Ok(json!({}))
}

pub async fn forgotten(sites: &Sites<'_>) -> Result<Value> {
    let prepare = "tiny db; plasmavmc backup create db; plasmavmc backup target remove far --yes
        plasmavmc backup target add nas $LAB/nas; plasmavmc backup create db";
    sites.at_home(prepare).await?;
    sites.add_far_target().await?;
    sites.far_away("plasmavmc backup take-over --cluster-is-dead").await?;
    let url = format!("rest:http://{}:8000/", sites.cluster.lab()[sites.far].ipv4());
    let steps = format!(
        "SOON_S=30; plasmavmc backup target add far {url} --key-file key; soon is db paused
         plasmavmc vm delete db --force
         soon refuses 'take it over through backup target far' plasmavmc backup restore db --target nas --start

         # A target that is away prevents no restore. The first backup that reaches it pauses the VM.
         mv repo away; plasmavmc backup restore db --target nas --start; mv away repo; soon is db running
         refuses 'belongs to the cluster|was taken over' plasmavmc backup create db --target far; soon is db paused"
    );
    sites.at_home(&steps).await?;
    Ok(json!({}))
}

pub async fn way_home(sites: &Sites<'_>) -> Result<Value> {
    let leave = "tiny db; tiny web --depends-on db; plasmavmc backup hand-over web; plasmavmc backup hand-over db";
    sites.at_home(leave).await?;
    sites.add_far_target().await?;
    let visit = "plasmavmc backup take-over --copy-first
        plasmavmc vm stop db --force; plasmavmc vm update db --remove b --memory 96M; plasmavmc vm start db
        plasmavmc backup hand-over web; plasmavmc backup hand-over db";
    sites.far_away(visit).await?;
    let come_home = "says 'starts once VM db runs' plasmavmc backup take-over web --timeout 60s
        plasmavmc backup take-over db >plan 2>&1; grep 'differs in.*memory_mb' plan; grep 'lacks disk b' plan
        is db running; soon is web running; [[ $(plasmavmc vm get db) != *name=b* ]]; ls $POOL/db-b.*";
    sites.at_home(come_home).await?;
    Ok(json!({}))
}

pub async fn rehearsal(sites: &Sites<'_>) -> Result<Value> {
    let prepare = r#"plasmavmc network create backend
        micro db --nic network=backend --ready-when port:80
        resolver='ip route | sed -n "s|0/24 .*|1|p" | sed "s/^/nameserver /" >/etc/resolv.conf'
        micro web --nic network=backend --depends-on db --ready-when script:"$resolver; wget -qO- http://db.backend.internal/"
        plasmavmc backup plan set nightly --no-test; soon says '2 of 2 VMs with disks' plasmavmc cluster status"#;
    let rehearse = r#"fingerprint >before; plasmavmc network list >networks; plasmavmc vm list -q >vms
        plasmavmc backup rehearse --timeout 3m >report; grep 'web: boots: the readiness check passed' report
        diff before <(fingerprint); diff networks <(plasmavmc network list); diff vms <(plasmavmc vm list -q)"#;
    sites.at_home(&format!("{}{prepare}\n{rehearse}", micro()?)).await?;
    // Alone, the copy of web finds no db, although the real one runs on the same host.
    sites.at_home(
        r#"job=$(plasmavmc backup rehearse web --no-wait); soon says rehearsal-web plasmavmc vm list
         copy=$(plasmavmc vm list | grep -o 'rehearsal-web\S*'); soon guest $copy 'wget -qO- http://web.backend.internal/'
         trial=$(plasmavmc network list | grep -o 'trial-\S*'); refuses 'stay isolated' tiny spy --nic network=$trial
         real=$(guest db 'ip -4 -o address show eth0' | grep -oP 'inet \K[0-9.]+'); guest web "ping -c1 -W2 $real"
         guest $copy "ip route add default dev eth0; ! ping -c1 -W2 $real && ! wget -qO- http://db.backend.internal/"
         plasmavmc op cancel $job; soon eval 'diff networks <(plasmavmc network list)'; diff vms <(plasmavmc vm list -q)
         says 'passed 20' plasmavmc backup target list"#,
    ).await?;
    sites.add_far_target().await?;
    sites
        .far_away(
            "plasmavmc backup target watch home --max-age 1m; soon says 'passed 20' plasmavmc backup target list
         soon says 'site or its link may be down' plasmavmc cluster status; diff before <(fingerprint)",
        )
        .await?;
    Ok(json!({ "rehearsals": 3 }))
}

pub async fn attack(sites: &Sites<'_>) -> Result<Value> {
    let before = "micro db; soon guest db 'test -b /dev/vda && echo orders >/dev/vda && sync'
        plasmavmc backup plan set often --no-test; soon says often plasmavmc backup list; date -u +%FT%T.%NZ >attack
        guest db 'echo ransom >/dev/vda; sync'";
    sites.at_home(&format!("{}{before}", micro()?)).await?;
    sites.back_up_every(2).await?;
    let vm = sites.cluster.client(0)?.get_vm("db").await?.id;
    let url = format!("rest:http://{}:8000/", sites.cluster.lab()[sites.far].ipv4());
    sites.at_home(&format!(
        r#"export RESTIC_REPOSITORY={url} RESTIC_PASSWORD_FILE=$LAB/key
         soon eval '(($(ls repo/snapshots | wc -l) >= 5))'
         refuses append-only plasmavmc backup delete $(ls -tr repo/snapshots | head -1)
         restic -q --no-cache backup --host db --tag vm={vm},plan=often --time "$(date -d "$(<attack)" '+%F %T.%3N')" key"#
    )).await?;
    let forged = json!({"Claim": [{
        "id": vm, "vm": vm, "author": {"cluster": vm, "host": "thief"}, "at_ms": u64::MAX, "replaces": [],
        "starts": false, "is_released": false,
    }]});
    ask_worker(sites, url.as_ref(), forged, &[])?;
    sites
        .at_home("soon is db paused; plasmavmc backup plan delete often; plasmavmc backup reclaim --all; is db running")
        .await?;
    sites.cluster.lab()[0].power_cut()?;
    sites.add_far_target().await?;
    // Without a day in which all stay, it is as if that day had passed.
    let deleted = sites.far_away(
        r#"export RESTIC_PASSWORD=$(<key); ${SERVER%/*}/plasmavmc-backup expire repo --keep-all 0 --keep-last 1 | grep -o '[0-9]*$'
         restic --no-cache -r repo check --read-data >&2; echo junk | tee repo/{snapshots,index}/$(printf %064d 7) >&2
         plasmavmc backup take-over --cluster-is-dead --at $(<attack) >&2; soon says orders guest db 'head -n1 /dev/vda'"#,
    ).await?;
    Ok(json!({ "expired": deleted.trim().parse::<u32>()? }))
}
