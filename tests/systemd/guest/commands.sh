# Runs the scripts of vm.py. Each line on the second serial port has a script's name and timeout, and the reply is its
# exit code.
exec 3<> /dev/ttyS1
stty raw -echo <&3
echo 0 >&3
while read -r name seconds <&3; do
    timeout --kill-after=5 "$seconds" sh -e "/share/$name.sh" > "/share/$name.out" 2> "/share/$name.err" 3<&-
    echo $? >&3
done
