// The users of cloud images have no password, and so cannot log in on a console. This gives one to a user.
import { api } from '../../api';
import type { Vm } from '../../gen/vm_pb';
import { FormDialog, Report, open } from '../../parts/dialog';
import { Field, Mistakes, useForm } from '../../parts/form';

/** The password comes on standard input, where other programs of the guest do not see it. */
const SCRIPT = `user=$1
[ "$user" ] || user=$(awk -F: '$3 == 1000 { print $1 }' /etc/passwd)
{ printf %s: "$user"; cat; } | chpasswd >&2 && printf %s "$user"`;

export function GuestPassword({ vm }: { vm: Vm }) {
  const form = useForm({ user: vm.spec?.cloudInit?.user ?? '', password: '' });
  async function send({ user, password }: typeof form.values) {
    Mistakes.check({
      user: !/^[\w.-]*$/.test(user) && 'Enter a valid user name.',
      password: !password && 'Enter a password.',
    });
    const request = {
      id: vm.id,
      program: 'sh',
      arguments: ['-c', SCRIPT, 'sh', user],
      input: new TextEncoder().encode(`${password}\n`),
    };
    let [name, complaint] = ['', ''];
    for await (const { stdout, stderr } of api.guests.execInGuest(request)) {
      name += new TextDecoder().decode(stdout);
      complaint += new TextDecoder().decode(stderr);
    }
    Mistakes.check({ user: !name && `Failed to set the password: ${complaint}` });
    open(
      <Report title="Password set">
        <p>
          Log in as <code>{name}</code>.
        </p>
      </Report>,
    );
  }
  return (
    <FormDialog title={`Set a password in ${vm.name}`} form={form} action="Set" send={send}>
      <p>Requires a running Linux guest with the guest agent.</p>
      <Field label="User" hint="Leave empty for the default user (UID 1000)." {...form.field('user')} />
      <Field label="Password" secret="new-password" {...form.field('password')} />
    </FormDialog>
  );
}
