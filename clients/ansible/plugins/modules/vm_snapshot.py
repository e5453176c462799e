#!/usr/bin/python

DOCUMENTATION = r"""
module: vm_snapshot
short_description: Take, delete or revert to a snapshot
description:
  - A snapshot has all disks of a VM, and not its memory.
author: The PlasmaVMC developers
extends_documentation_fragment: plasmavmc.cluster.api
options:
  vm:
    description: The name, vmid or id of the VM.
    type: str
    required: true
  name:
    description: The name of the snapshot.
    type: str
    required: true
  description:
    description: For a new snapshot.
    type: str
    default: ""
  state:
    description: V(reverted) discards what the VM has written since, restarts it if it runs, and always reports a change.
    type: str
    choices: [present, absent, reverted]
    default: present
  discard_undo:
    description:
      - For V(reverted). Deletes the snapshot C(undo) of an earlier revert or restore. Otherwise a revert to another snapshot fails if there is one.
      - When you revert to C(undo) after a restore, it gives up the snapshots that were taken since. Otherwise the task fails if there are any.
    type: bool
    default: false
"""

EXAMPLES = r"""
- name: Take a snapshot before the upgrade
  plasmavmc.cluster.vm_snapshot:
    vm: "{{ vmid }}"
    name: before-upgrade
  delegate_to: localhost
"""

RETURN = r"""
snapshots:
  description: The names of the VM's snapshots afterwards.
  returned: success
  type: list
  elements: str
"""

from ansible_collections.plasmavmc.cluster.plugins.module_utils.api import ApiError, run_module, vm_path


def ensure(module, api):
    vm, name, state = (module.params[option] for option in ("vm", "name", "state"))
    before = [snapshot["name"] for snapshot in api.call("GET", vm_path(vm, "snapshots"))["snapshots"]]
    if state == "reverted" and name not in before:
        raise ApiError(f"VM {vm} has no snapshot {name}", "SNAPSHOT_NOT_FOUND")
    after = [other for other in before if other != name or state != "absent"]
    after += [name] if state == "present" and name not in before else []
    changed = after != before or state == "reverted"
    if changed and not module.check_mode:
        if state == "present":
            api.run(vm_path(vm, "snapshots"), snapshot=name, description=module.params["description"])
        elif state == "reverted":
            api.run(vm_path(vm, "snapshots", name, "revert"), discard_undo=module.params["discard_undo"])
        else:
            warning = api.call("DELETE", vm_path(vm, "snapshots", name))["warning"]
            if warning:
                module.warn(warning)
    diff = {"before": {"snapshots": before}, "after": {"snapshots": after}}
    return {"changed": changed, "diff": diff, "snapshots": after}


def main():
    run_module(
        ensure,
        vm={"type": "str", "required": True},
        name={"type": "str", "required": True},
        description={"type": "str", "default": ""},
        state={"type": "str", "choices": ["present", "absent", "reverted"], "default": "present"},
        discard_undo={"type": "bool", "default": False},
    )


if __name__ == "__main__":
    main()
