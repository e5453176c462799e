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
  if (subnet) return `Private (${isolated ? 'isolated' : 'NAT'}), ${subnet}`;
  return vlan ? `VLAN ${vlan}` : `Bridged to ${bridge}${direct ? ' or the host’s network card' : ''}`;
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
    confirm(`Delete network ${name}?`, 'A network can only be deleted if no VM uses it.', 'Delete', () =>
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
        empty="No networks."
        columns={{
          Name: ({ name }) => name,
          Type: kindOf,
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
      name: !name && 'Enter a name.',
      bridge: !isPrivate && !bridge && 'Enter a bridge name.',
      vlan: !isPrivate && !/^\d{0,4}$/.test(vlan) && 'Enter a number from 1 to 4094.',
    });
    const network = isPrivate ? { name, subnet, isolated: !!isolated } : { name, bridge, vlan: Number(vlan) };
    return api.networks.createNetwork({ network }).then(done);
  }
  return (
    <FormDialog title="New network" form={form} action="Create" send={send}>
      <Field label="Name" {...form.field('name')} />
      <Field
        label="Type"
        options={[
          ['private', 'Private (NAT), across all hosts'],
          ['bridge', 'Bridged to your LAN'],
        ]}
        {...form.field('kind')}
      />
      {isPrivate && (
        <Field
          label="Subnet"
          hint="For example, 10.90.7.0/24. Leave empty to assign one automatically."
          {...form.field('subnet')}
        />
      )}
      {isPrivate && <Check label="Isolated (no outbound access)" {...form.field('isolated')} />}
      {!isPrivate && (
        <Field label="Bridge" hint="The bridge must already exist on the hosts." {...form.field('bridge')} />
      )}
      {!isPrivate && <Field label="VLAN" hint="Leave empty for no VLAN." {...form.field('vlan')} />}
    </FormDialog>
  );
}
