import { api } from '../api';
import { rows } from '../cluster';
import { some } from '../format';
import type { Network } from '../gen/network_pb';
import { FormDialog, confirm, open } from '../parts/dialog';
import { Check, Field, Mistakes, useForm } from '../parts/form';
import { Waiting, useLoaded } from '../parts/load';
import { Heading, Table } from '../parts/show';
import { isAdmin } from '../session';

function kindOf({ subnet, isolated, vlan, bridge, direct }: Network): string {
  if (subnet) return `private, ${subnet}${isolated ? ', isolated' : ''}`;
  return vlan ? `VLAN ${vlan}` : `bridge ${bridge}${direct ? ', or the network card of the host' : ''}`;
}

function vmsIn(name: string): string[] {
  const vms = rows.value.map((row) => row.vm.peek());
  return vms
    .filter((vm) => vm.spec?.nics.some(({ network }) => network.case === 'named' && network.value === name))
    .map((vm) => vm.name);
}

export function Networks() {
  const loaded = useLoaded(() => api.networks.listNetworks({}));
  const remove = (name: string) =>
    confirm(`Delete network ${name}?`, 'No VM may use it.', 'Delete', () =>
      api.networks.deleteNetwork({ name }).then(loaded.reload),
    );
  return (
    <>
      <Heading title="Networks">
        {isAdmin.value && (
          <button class="primary" onClick={() => open(<NewNetwork done={loaded.reload} />)}>
            New network
          </button>
        )}
      </Heading>
      <Waiting {...loaded} />
      <Table<Network>
        label="Networks"
        items={loaded.data?.networks}
        empty="The cluster has none."
        columns={{
          Name: ({ name }) => name,
          Kind: kindOf,
          Hosts: ({ hosts }) => hosts.join(', ') || 'none',
          VMs: ({ name }) => some(vmsIn(name)),
          ...(isAdmin.value && {
            Actions: ({ name }) => (
              <button aria-label={`Delete ${name}`} onClick={() => remove(name)}>
                Delete…
              </button>
            ),
          }),
        }}
      />
    </>
  );
}

function NewNetwork({ done }: { done: () => void }) {
  const form = useForm({ name: '', kind: 'private', subnet: '', isolated: '', bridge: 'br0', vlan: '' }, (path) =>
    path.split('.').pop(),
  );
  const isPrivate = form.values.kind === 'private';
  function send({ name, subnet, isolated, bridge, vlan }: typeof form.values) {
    Mistakes.check({
      name: !name && 'Type a name.',
      bridge: !isPrivate && !bridge && 'Type the name of the bridge.',
      vlan: !isPrivate && !/^\d{0,4}$/.test(vlan) && 'Type a number from 1 to 4094.',
    });
    const network = isPrivate ? { name, subnet, isolated: !!isolated } : { name, bridge, vlan: Number(vlan) };
    return api.networks.createNetwork({ network }).then(done);
  }
  return (
    <FormDialog title="New network" form={form} action="Create" send={send}>
      <Field label="Name" {...form.field('name')} />
      <Field
        label="Kind"
        options={[
          ['private', 'private: only its VMs, on all hosts'],
          ['bridge', 'bridged: in the network of the hosts'],
        ]}
        {...form.field('kind')}
      />
      {isPrivate && (
        <Field
          label="Subnet"
          hint="Such as 10.90.7.0/24. If this is empty, the cluster chooses."
          {...form.field('subnet')}
        />
      )}
      {isPrivate && <Check label="Keep its VMs from reaching the world" {...form.field('isolated')} />}
      {!isPrivate && <Field label="Bridge" hint="It must exist on the hosts." {...form.field('bridge')} />}
      {!isPrivate && <Field label="VLAN" hint="Empty for none." {...form.field('vlan')} />}
    </FormDialog>
  );
}
