// The network cards of a VM, its forwarded ports, and its firewall.
import { create } from '@bufbuild/protobuf';
import { BrickWall, Network, Plus } from 'lucide';
import { api } from '../../../api';
import { type ExposedPort, ExposedPortSchema, type Nic, NicModel, NicSchema } from '../../../gen/spec_pb';
import type { Vm } from '../../../gen/vm_pb';
import { Field, Mistakes, numbered, wrongNumber } from '../../../parts/form';
import { useLoaded } from '../../../parts/load';
import { Menu } from '../../../parts/menu';
import { Button, Section, Table } from '../../../parts/show';
import { isOperator } from '../../../session';
import { kindOf } from '../../networks';
import { openChange } from '../change';
import { Devices, freeName, named, removal, removeDevice, typedLimit } from './devices';

const MODELS = { [NicModel.VIRTIO]: 'VirtIO', [NicModel.E1000]: 'Intel E1000' };

const networkOf = ({ network }: Partial<Nic> = {}) => (network?.case === 'named' ? network.value : '');
const networkText = ({ network }: Nic) =>
  network.case === 'user' ? 'user-mode network' : `${network.case === 'bridge' ? 'bridge ' : ''}${network.value}`;

/** Without a name, a card is added. */
const editCard = (vm: Vm, name?: string) =>
  openChange(vm, {
    title: name ? `Network card ${name}` : 'Add a network card',
    action: name ? 'Save' : 'Add',
    exists: (spec) => !name || !!named(spec.nics, name),
    read(spec) {
      const nic = named(spec.nics, name);
      const { mac = '', address = '', model = NicModel.VIRTIO, bandwidthMb } = nic ?? {};
      return {
        network: nic ? networkOf(nic) : networkOf(spec.nics[0]) || 'private',
        mac,
        address,
        model: `${model}`,
        bandwidth_mb: typedLimit(bandwidthMb),
      };
    },
    write(spec, { network, mac, address, model, bandwidth_mb }) {
      Mistakes.check({ bandwidth_mb: wrongNumber(bandwidth_mb, 1e6) });
      if (!name) spec.nics.push(create(NicSchema, { name: freeName(spec, 'net', spec.nics.length) }));
      const nic = (named(spec.nics, name) ?? spec.nics.at(-1)) as Nic;
      // An address belongs to its network.
      nic.address = network !== networkOf(nic) && address === nic.address ? '' : address.trim();
      if (network) nic.network = { case: 'named', value: network };
      if (Number(model) !== nic.model) nic.queues = 0;
      Object.assign(nic, { mac: mac.trim(), model: Number(model), bandwidthMb: BigInt(bandwidth_mb) });
    },
    Fields({ form }) {
      const networks = useLoaded(() => api.networks.listNetworks({})).data?.networks ?? [];
      const options = networks.map((network) => [network.name, `${network.name}: ${kindOf(network)}`] as const);
      return (
        <>
          <Field
            label="Network"
            options={form.values.network ? options : [['', 'unchanged'], ...options]}
            {...form.field('network')}
          />
          <details>
            <summary>Advanced</summary>
            <div class="row">
              <Field label="MAC address" hint="Empty: automatic." {...form.field('mac')} />
              <Field label="IP address" hint="Only in a private network." {...form.field('address')} />
            </div>
            <div class="row">
              <Field label="Model" options={numbered(MODELS)} {...form.field('model')} />
              <Field label="Bandwidth limit (MiB/s)" hint="Empty: no limit." {...form.field('bandwidth_mb')} />
            </div>
          </details>
        </>
      );
    },
  });

export function NetworkCards({ vm }: { vm: Vm }) {
  const consequence = 'The guest loses its connections through this card.';
  return (
    <Devices<Nic>
      title="Network cards"
      icon={Network}
      add={['Add a network card', () => editCard(vm)]}
      items={vm.spec?.nics}
      columns={{
        Network: networkText,
        'IP address': ({ address }) => address,
        'MAC address': ({ mac }) => <code>{mac}</code>,
        Model: ({ model }) => MODELS[model],
      }}
      buttons={({ name }) => (
        <Button label={`Edit ${name}`} onClick={() => editCard(vm, name)}>
          Edit…
        </Button>
      )}
      menu={({ name }) => [removal(() => removeDevice(vm, 'nics', name, consequence))]}
    />
  );
}

/** Without `known`, a port is added. */
const forwardPort = (vm: Vm, known?: ExposedPort) =>
  openChange(vm, {
    title: 'Forward a port',
    action: known ? 'Save' : 'Add',
    read: () => ({ port: `${known?.port ?? ''}`, guest_port: `${known?.guestPort ?? ''}` }),
    write(spec, { port, guest_port }) {
      Mistakes.check({
        port: wrongNumber(port, 65_535, 1),
        guest_port: guest_port && wrongNumber(guest_port, 65_535, 1),
      });
      const added = create(ExposedPortSchema, { port: Number(port), guestPort: Number(guest_port || port) });
      spec.exposedPorts = [...spec.exposedPorts.filter(({ port }) => port !== known?.port), added];
    },
    Fields: ({ form, vm }) => (
      <>
        <p>
          TCP connections to this port of any host reach the VM, wherever it runs.
          {!vm.spec?.nics.some(({ address }) => address) && ' The VM needs a card in a private network.'}
        </p>
        <div class="row">
          <Field label="Port on the hosts" hint="Such as 8080." {...form.field('port')} />
          <Field label="Port in the VM" hint="Leave empty for the same port." {...form.field('guest_port')} />
        </div>
        {vm.spec?.allowedPorts && (
          <p class="muted">The VM’s firewall must allow the port, too. It now allows {vm.spec.allowedPorts}.</p>
        )}
      </>
    ),
  });

const closePort = (vm: Vm, closed: number) =>
  openChange(vm, {
    title: `Stop forwarding port ${closed}?`,
    action: 'Remove',
    isDangerous: true,
    read: () => ({}),
    write: (spec) => (spec.exposedPorts = spec.exposedPorts.filter(({ port }) => port !== closed)),
    Fields: () => <p>The hosts no longer accept connections at this port.</p>,
  });

const editFirewall = (vm: Vm) =>
  openChange(vm, {
    title: 'Firewall',
    read: (spec) => ({ allowed_ports: spec.allowedPorts }),
    write: (spec, { allowed_ports }) => (spec.allowedPorts = allowed_ports.replaceAll(' ', '')),
    Fields: ({ form }) => (
      <Field
        label="Allowed incoming ports"
        hint="Such as 22,80,8000-8100. Leave empty to allow all."
        {...form.field('allowed_ports')}
      />
    ),
  });

export function Ports({ vm }: { vm: Vm }) {
  const actions = isOperator.value && (
    <>
      <Button onClick={() => editFirewall(vm)}>Edit the firewall…</Button>
      <Button icon={Plus} onClick={() => forwardPort(vm)}>
        Forward a port
      </Button>
    </>
  );
  return (
    <Section title="Ports and firewall" icon={BrickWall} actions={actions}>
      <p class="muted">
        {vm.spec?.allowedPorts
          ? `The firewall allows only the incoming ports ${vm.spec.allowedPorts}.`
          : 'The firewall allows all incoming ports.'}
      </p>
      <Table<ExposedPort>
        label="Forwarded ports"
        items={vm.spec?.exposedPorts}
        keyOf={({ port }) => `${port}`}
        columns={{
          'Port on every host': ({ port }) => port,
          'Port in the VM': ({ guestPort }) => guestPort,
          'Connect to, for example': ({ port }) => `${location.hostname}:${port}`,
          Actions:
            isOperator.value &&
            ((known) => (
              <>
                <Button label={`Edit port ${known.port}`} onClick={() => forwardPort(vm, known)}>
                  Edit…
                </Button>
                <Menu label={`Actions for port ${known.port}`} actions={[removal(() => closePort(vm, known.port))]} />
              </>
            )),
        }}
      />
    </Section>
  );
}
